"""Keeps the global model every `checkpoint.keep_every` steps, and reads it back.

Each syncer shard writes its own fragments, so none needs the whole model. A
milestone counts as kept once every shard has written its part, and it never
changes afterwards. It also has the outer optimizer's state and the model state,
for a branch. If a resume trains its step again, it gets another name.
"""

from collections.abc import Callable, Iterable, Mapping
import contextlib
import itertools
import pathlib
import threading
from typing import NamedTuple

import jax
import numpy as np

from diloco_jax import run_dir as run_dir_lib
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.loop import Worker
from diloco_jax.protocol.branch_point import Point
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import newest
from diloco_jax.runs.saved_models import progress
from diloco_jax.storage import described
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.syncer.store import Store
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape

# Several milestones may wait for the disk if together they are this small.
_WAITING_BYTES = 16 << 20


class Part(NamedTuple):
  """What one syncer shard stores of a milestone."""

  values: Mapping[str, np.ndarray]  # By the name of a tensor or slice.
  outer: Mapping[str, np.ndarray]  # From `outer_by_name`.
  model_state: Mapping[str, np.ndarray]
  point: Point


def outer_by_name(states: Iterable[tuple[int, PyTree]]) -> dict[str, PyTree]:
  """Returns the outer states of numbered fragments as one set of arrays."""
  return {
    f'{p}/{name}': x
    for p, state in states
    for name, x in named.named(state).items()
  }


def write(run_dir: RunDir, shard: int, part: Part) -> None:
  """Writes the parameters last, because they mark the part as complete."""
  step = part.point.step
  if part.outer:
    described.save(run_dir.milestone_outer(step, shard), part.outer)
  if part.model_state:
    described.save(run_dir.milestone_state(step), part.model_state)
  parameters.save(
    run_dir.milestone(step, shard), part.values, progress.notes(part.point)
  )


def _labels(run_dir: RunDir, shards: Iterable[int]) -> list[int | str]:
  """Returns the milestones that have these shards, also those in a bucket."""
  wanted = {run_dir.milestone(0, k).name for k in shards}
  labels = (
    run_dir_lib.parse_step(x) for x in deferred.names(run_dir.milestones)
  )
  return [
    x
    for x in labels
    if x is not None and wanted <= deferred.names(run_dir.milestones / str(x))
  ]


def set_aside(run_dir: RunDir, shard: int, after: int) -> bool:
  """Renames a shard's milestones of later steps; returns whether it had any."""
  labels = _labels(run_dir, [shard])
  steps = sorted(x for x in labels if isinstance(x, int) and x > after)
  for step in steps:
    names = (run_dir_lib.abandoned_label(step, k) for k in itertools.count(1))
    label = next(x for x in names if x not in labels)
    if not shard:
      deferred.move(
        run_dir.milestone_state(step), run_dir.milestone_state(label)
      )
    for path in (run_dir.milestone_outer, run_dir.milestone):
      deferred.move(path(step, shard), path(label, shard))
    with contextlib.suppress(OSError):  # It may hold another shard's part.
      run_dir.milestone(step, shard).parent.rmdir()
    if not shard:
      text = f'step {step} will be trained again, so its milestone is now --step={label}'
      logs.tell('milestone', text)
  return bool(steps)


class Milestones:
  """Decides when one syncer keeps its fragments, and writes them.

  Attributes:
    find_model_state: Returns the newest trained model state, or None.
  """

  def __init__(
    self, run: RunConfig, workdir: pathlib.Path, settings: Settings
  ) -> None:
    """Continues from the last merge in the event log of this syncer shard."""
    self._run = run
    self._every = run.checkpoint.keep_every
    self._run_dir = RunDir(workdir)
    self._shard = settings.shard
    self._writer = Worker('milestone', _warn)
    size = 8 * sum(settings.sizes)  # With the outer momentum.
    self._room = threading.Semaphore(max(1, _WAITING_BYTES // max(1, size)))
    self._passed = run.branch.step
    self._points: dict[int, Point] = {}  # Of milestones that are due.
    self._merges_logged: int | None = None  # While the syncer recovers.
    self.find_model_state: Callable[[], PyTree] = self._received_state
    path = self._run_dir.shard(self._shard).syncer_tape
    if self._every and path.exists():
      # A crash may have interrupted a milestone of the last period. For an
      # older one, or one before an export, the model is gone.
      margins = {'merge': run.sync.period + 1, 'exported': 1}
      for line in tape.iterate_recent(path):
        if margin := margins.get(line['kind']):
          self._passed = max(self._passed, line['global_step'] - margin)

  def _received_state(self) -> PyTree:
    with contextlib.suppress(OSError, ValueError):  # It is being replaced.
      return described.load(self._run_dir.island_state)
    return None

  def has_gone_back(self, state: s.SyncerState) -> bool:
    """Returns True once if a recovery has abandoned steps, and sets them aside."""
    if state.phase == s.RECOVERING:
      self._merges_logged = state.merges
    if self._merges_logged is None or state.recovering is not None:
      return False
    has_lost = state.merges < self._merges_logged
    self._merges_logged = None
    self._passed = min(self._passed, state.global_step)
    # Until all islands have reported, the step lacks their unmerged steps.
    margin = 0 if has_lost else 2 * self._run.sync.period
    try:
      return (
        set_aside(self._run_dir, self._shard, state.global_step + margin)
        or has_lost
      )
    except OSError as error:
      logs.tell(logs.WARNING, f'abandoned milestones keep their names: {error}')
      return has_lost

  def due(self, state: s.SyncerState) -> int:
    """Returns a milestone that has just been reached, once; otherwise 0.

    A milestone at the end of the run is left to `finish`, so that it includes
    the final merges.
    """
    if not self._every or state.phase != s.OPEN:
      return 0
    if state.global_step >= state.length:
      return 0
    return self._reach(state)

  def _reach(self, state: s.SyncerState) -> int:
    step = min(state.global_step, state.length)
    latest = step - step % self._every if self._every else 0
    if latest <= self._passed:
      return 0
    self._passed = latest
    folder = self._run_dir.milestone(latest, self._shard)
    if folder.name in deferred.names(folder.parent):
      return 0
    self._points[latest] = progress.of_syncer(self._run, state, latest)
    return latest

  def keep(self, step: int, store: Store) -> None:
    """Takes views of the fragments between two merges; a thread writes them.

    It waits only if earlier milestones are still being written, which bounds
    the memory that they hold.
    """
    if not step or not store.has_values:
      return
    self._room.acquire()
    pieces = store.copies()
    numbers = itertools.count(self._shard, self._run.sync.shards)
    part = Part(
      values={k: x for piece in pieces for k, x in piece.theta.items()},
      outer=outer_by_name(
        zip(numbers, (x.outer for x in pieces), strict=False)
      ),
      model_state={}
      if self._shard
      else model_state.on_host(self.find_model_state()),
      point=self._points.pop(step, Point(step)),
    )
    self._writer.submit(self._write, part)

  def finish(self, state: s.SyncerState, store: Store) -> None:
    """Keeps a milestone that the export has reached, and waits for the disk."""
    self.keep(self._reach(state), store)
    written = threading.Event()
    self._writer.submit(written.set)
    written.wait()

  def _write(self, part: Part) -> None:
    try:
      write(self._run_dir, self._shard, part)
    finally:
      self._room.release()

  def close(self) -> None:
    """Waits until everything is written."""
    self._writer.close(cancel=False)


def _warn(error: BaseException) -> None:
  text = f'a milestone could not be written, and training continues: {error}'
  logs.tell(logs.WARNING, text)


def kept(workdir: pathlib.Path) -> list[int]:
  """Returns the steps of a run's complete milestones, in order."""
  return sorted(x for x in _complete(workdir) if isinstance(x, int))


def abandoned(workdir: pathlib.Path) -> list[str]:
  """Returns the labels of the milestones that were set aside."""
  return sorted(x for x in _complete(workdir) if isinstance(x, str))


def _complete(workdir: pathlib.Path) -> list[int | str]:
  return _labels(
    RunDir(workdir), range(serialization.load(workdir).sync.shards)
  )


def read(workdir: pathlib.Path, step: int | str, shapes: PyTree) -> PyTree:
  """Returns the global parameters at a milestone, on the host.

  Raises:
    UserError: The step was not kept.
    OSError, ValueError: The milestone is damaged or has other shapes.
  """
  steps = [*kept(workdir), *abandoned(workdir)]
  if step not in steps:
    expected = f'one of the kept steps: {", ".join(map(str, steps))}'
    fix = ''
    if not steps:
      expected = 'a kept step, but this run has none'
      fix = 'train with checkpoint.keep_every'
    raise UserError([Problem(str(workdir), f'step {step}', expected, fix)])
  shards = serialization.load(workdir).sync.shards
  partition = newest.partition_of(RunDir(workdir), shapes)
  parts = []
  for shard in range(shards):
    like = newest.shard_specs(partition, shard, shards)
    folder = RunDir(workdir).milestone(step, shard)
    deferred.require(folder)
    parts.append(jax.device_get(parameters.load(folder, like)))
  return partition.assemble(shapes, parts)
