"""An island's arrays and inner steps in virtual time.

A step is dispatched when it begins in simulated time, and is read when it has ended
and the next one has begun.

Nothing changes an island's arrays during a step, so the islands of different devices
train at the same time, and the protocol sees what it would if they took turns.
"""

from collections.abc import Callable, Iterator
import contextlib
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.data.feed import Feed
from diloco_jax.errors import UserError
from diloco_jax.host import xla
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import Settings
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.assembly import first_batches
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.saved_models import island_health
from diloco_jax.runtimes.virtual import clients
from diloco_jax.runtimes.virtual import exchange
from diloco_jax.runtimes.virtual.engine import array_backend
from diloco_jax.runtimes.virtual.engine.array_backend import SavedIsland
from diloco_jax.tasks.base import Task
from diloco_jax.training import skipping
from diloco_jax.training import starting
from diloco_jax.training import validation
from diloco_jax.training.placed_model import Metrics
from diloco_jax.training.train_state import Extra
from diloco_jax.training.train_state import TrainState
from diloco_jax.training.train_step import TrainStep

_copied = jax.jit(lambda tree: jax.tree.map(jnp.copy, tree))


class Dispatched(NamedTuple):
  """A step that the devices have been given."""

  loss: jax.Array
  metrics: Metrics
  tokens: int
  samples: m.SampleRange


class Training:
  """The inner training of one process, on the step that its devices' islands share.

  Attributes:
    extra: The state after the last finished step. While the next one runs, it has
      only the model state.
    metrics: Those of the last finished step.
    recency: It is higher for the island whose last step has finished later.
    skipped: The skipped steps that are not logged yet, each with its samples.
    pending: The step that has been dispatched and has not finished.
    data_error: What reading a batch has raised. It leaves the arrays intact.
  """

  def __init__(
    self,
    step: TrainStep,
    task: Task,
    fresh: Extra,
    skips: skipping.SharedSkips,
    settings: Settings,
    order: Iterator[int],
    *,
    follows_trace: bool,
    watch: Callable[[Feed, Position], None],
  ) -> None:
    self.batch = validation.rows(step.batch_shapes)
    self.standing = island_health.Trend()
    # Until the first step, a checkpoint or a peer can replace this.
    self.extra = fresh
    self.progress: m.Progress | None = None
    self.metrics: dict[str, np.ndarray] = {}
    self.recency = 0
    self.skipped: list[tuple[int, m.SampleRange]] = []
    self.pending: Dispatched | None = None
    self.data_error: BaseException | None = None
    self._step = step
    self._is_on_cpu = xla.platform(step.model.mesh) == 'cpu'
    self._must_wait = self._is_on_cpu and step.model.mesh.size > 1
    self._task, self._watch = task, watch
    self._skips = skips
    self._settings = settings
    self._order = order
    self._follows_trace = follows_trace
    self._is_fresh = True
    self._state: TrainState | None = None  # It is made for the first step.
    self._start: m.Start | None = None
    self._unread = m.SampleRange(0, 1, 0, -1)
    self._feed = Feed(iter(()))
    self._batches: Iterator[PyTree] = self._feed
    self._following: PyTree = None  # A batch that `is_exhausted` has read.
    self._error: BaseException | None = None  # Of an unfinished step.
    self._ended: Dispatched | None = None  # Until its loss is read.

  def put(self, params: PyTree) -> PyTree:
    return self._step.model.put(params)

  def inherit(self, extra: Extra) -> None:
    self.extra, self._is_fresh = {}, False  # This frees the placeholder first.
    state = self._step.blank.with_extra(extra)
    self.extra = starting.on_mesh(self._step, state).as_extra()

  def inherit_model_state(self, state: PyTree) -> None:
    self.extra['state'] = state

  def follow(self, progress: m.Progress) -> None:
    self.progress = progress

  @contextlib.contextmanager
  def _naming_island(self) -> Iterator[None]:
    """Explains the error of a task that has no data for an index of a trace."""
    try:
      yield
    except Exception as error:  # The task's code may raise anything.
      if not self._follows_trace or self._unread.begin or not self._start:
        raise
      problem = clients.without_data(self._start.island, error)
      raise UserError([problem]) from error

  def begin(self, start: m.Start) -> None:
    self._start, self.progress = start, start.progress
    self._unread = start.samples
    with self._naming_island():
      reader = Reader(self._task)
      batches, position = reader.open_at_start(start, self._settings)
    self._feed = Feed(batches)
    self._watch(self._feed, position)
    self._batches, self._following = validation.endless(self._feed), None

  def turn_to(self, samples: m.SampleRange) -> None:
    self._feed.turn_to(samples.lane, samples.begin)
    self._unread, self._following = samples, None

  def is_exhausted(self) -> bool:
    if self._unread.begin < self._settings.own_steps * self.batch:
      return False  # If the batches end this early, `step` raises an error.
    if self._following is None:
      self._following = next(self._feed, None)
    return self._following is None

  def _first_state(self, params: PyTree) -> TrainState:
    assert self._start is not None
    inherited = None if self._is_fresh else self.extra
    model = self.extra['state']
    self.extra = {'state': model}  # This frees the placeholder.
    return starting.first_state(
      self._step,
      self._start,
      params,
      inherited,
      is_on_mesh=True,
      model_state=model,
    )

  def _next_batch(self) -> PyTree:
    batch, self._following = self._following, None
    if batch is not None:
      return batch
    try:
      with self._naming_island():
        return next(self._batches)
    except first_batches.EqualBatchesError:
      raise  # Without a checkpoint, the corrected task starts again.
    except BaseException as error:
      self.data_error = error
      raise

  def _dispatch(self, params: PyTree, *, is_early: bool) -> PyTree:
    batch = self._next_batch()
    tokens = validation.batch_tokens(self._task, batch)
    state = self._state = self._state or self._first_state(params)
    if is_early:
      # An evaluation may need the model state that the step donates.
      has_state = bool(jax.tree.leaves(state.model))
      self.extra = {'state': _copied(state.model) if has_state else state.model}
    params, self._state, loss, metrics = self._step(
      params, state._replace(progress=self.progress), batch
    )
    if not self._is_on_cpu:  # The copies then wait for no later step.
      for x in loss, *metrics.values():
        x.copy_to_host_async()
    read = self._unread._replace(end=self._unread.begin + self.batch)
    self._unread = self._unread._replace(begin=read.end)
    self.pending = Dispatched(loss, metrics, tokens, read)
    # CPUs abort if the collectives of two programs overlap.
    return jax.block_until_ready(params) if self._must_wait else params

  def start(self, params: PyTree) -> PyTree:
    """Dispatches a step, and returns its parameters. `step` raises its errors."""
    if self.pending is None and self._error is None:
      try:
        return self._dispatch(params, is_early=True)
      except BaseException as error:
        if not isinstance(error, Exception) and error is not self.data_error:
          raise
        self._error = error
    return params

  def step(self, params: PyTree, step: int) -> tuple[PyTree, int, None]:
    if self._error is not None:
      raise self._error
    if self.pending is None:
      params = self._dispatch(params, is_early=False)
    assert self.pending and self._state
    self._ended, self.pending = self.pending, None
    self.extra = self._state.as_extra()
    return params, self._ended.tokens, None

  def read_loss(self, step: int) -> float | None:
    """Waits for the step that has ended, and returns None if it was skipped."""
    assert self._ended and self._start
    done, self._ended = self._ended, None
    # NumPy reads a scalar in half the time that `float` takes.
    self.metrics = {k: np.asarray(x) for k, x in done.metrics.items()}
    if math.isfinite(loss := float(np.asarray(done.loss))):
      self._skips.applied()
      self.recency = next(self._order)
      self.standing = self.standing.after(step, loss)
      return loss
    self.metrics = {}
    self.skipped.append((step, done.samples))
    self._skips.skipped(self._start.island, step, done.samples)
    return None

  def newest_extra(self) -> Extra:
    """Returns the state after the last step that was dispatched."""
    return self.extra if self._state is None else self._state.as_extra()

  def release(self) -> None:
    """Keeps only the model state, which the run may still evaluate."""
    self.extra = {'state': self.extra['state']}
    self._state = self.pending = self._following = None
    self._feed = self._batches = Feed(iter(()))


class Island(array_backend.ArrayIsland):
  """The arrays of one island process."""

  trainer: Training

  def __init__(
    self,
    start: Callable[[], PyTree],
    fragments: Exchange,
    trainer: Training,
    saved: SavedIsland | None,
    *,
    overlaps: Callable[[], bool],
    keeps_params: bool,
    keeps_checkpoint: Callable[[], bool],
  ) -> None:
    """Takes the arguments of `ArrayIsland`.

    Args:
      start: Returns the initial parameters.
      fragments: The island's anchors.
      trainer: Its inner training.
      saved: The checkpoint that it starts from.
      overlaps: Returns whether the next step may be dispatched now, before it ends
        in simulated time.
      keeps_params: Whether the run's result needs its last parameters.
      keeps_checkpoint: Returns whether anything may read a checkpoint of now.
    """
    self._resident = (
      fragments if isinstance(fragments, exchange.Resident) else None
    )
    if saved is not None and self._resident is None:
      saved = saved._replace(anchors=[*map(dict, saved.anchors)])
    super().__init__(start, fragments, trainer, saved)
    self.is_released = False
    self._overlaps = overlaps
    self._keeps_params = keeps_params
    self._keeps_checkpoint = keeps_checkpoint

  @property
  def resident(self) -> exchange.Resident | None:
    """The exchange on its devices, if it has one and is live."""
    return None if self.is_released else self._resident

  def _forget_expected(self) -> None:
    if self._resident is not None and self.trainer.pending is None:
      self._resident.forget_expected()

  def start_step(self) -> None:
    self._forget_expected()
    if self._overlaps():
      self.params = self.trainer.start(self.params)

  def expect_capture(self, fragment: int) -> None:
    if self._resident is not None and self.trainer.pending is not None:
      self._resident.expect(self.params, fragment)

  def step(self, step: int) -> tuple[int, float | None]:
    self._forget_expected()
    return super().step(step)

  def read_loss(self, step: int) -> float | None:
    return self.trainer.read_loss(step)

  def stage(self, action: a.Stage, value: PyTree) -> bool:
    if self._resident is None:
      return super().stage(action, value)
    names = action.fragment, action.version, action.digest, action.mode
    return self._fragments.stage(*names, action.capture, value)

  def arrays(self) -> SavedIsland:
    """Returns the arrays after the last dispatched step, without copying them."""
    return SavedIsland(
      self.params,
      self.trainer.newest_extra(),
      self._fragments.anchors,
      self._fragments.saved_memory(),
    )

  def save(self) -> PyTree:
    if not self._keeps_checkpoint():
      return None
    params, extra, anchors, memory = self.arrays()
    return SavedIsland(
      jax.tree.map(np.array, params),
      jax.device_get(extra),
      [exchange.anchor_on_host(x) for x in anchors],
      jax.device_get(memory),
    )

  def release(self, *, has_finished: bool) -> None:
    """Frees the devices. At the end of the run, no other island needs them."""
    self.is_released = True
    if not self._keeps_params:
      self.params = None
    elif not has_finished:
      self.params = jax.tree.map(np.array, self.params)
    self.trainer.release()
    self._fragments.clear()
    self._forget_expected()
