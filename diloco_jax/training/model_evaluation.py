"""Evaluates any parameters on held-out data, and estimates their model state.

It needs no optimizer, donates nothing, and remembers only which warnings it has given.
On a mesh of several devices, it must run on the training thread, between two steps.
"""

import collections
from collections.abc import Callable, Iterable, Iterator, Sequence
import contextlib
import functools
import itertools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.data import entry
from diloco_jax.data.samples import Lease
from diloco_jax.host import xla
from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.training import running_statistics
from diloco_jax.training import sharding
from diloco_jax.training import validation
from diloco_jax.training.placed_model import PlacedModel
from diloco_jax.training.placed_model import with_shardings
from diloco_jax.training.placed_model import with_task_metrics

# The most training batches from which the final model state is estimated.
STATE_BATCHES = 800
# Unless it has rare values, it is estimated from this share of the trained batches.
_STATE_SHARE = 1 / 8


class Occasion(NamedTuple):
  """When a model is evaluated. By default, that is at the planned end of its run."""

  step: int | None = None
  is_final: bool = True


AT_END = Occasion()
# Given a global step, it returns data shards and how many batches of each were read.
FindLeases = Callable[[int | None], tuple[Sequence[Lease], int]]


def _from_batch(
  task: entry.HasBatches, lease: Lease, number: int, *, is_final: bool
) -> Iterator[PyTree]:
  """Yields the batches from this one on, or else from the first.

  A loader without a `position` may seek by reading all earlier batches, which would take
  too long in each periodic evaluation.
  """
  batches = entry.training(task, lease)
  if (first := next(batches, None)) is None:
    return
  later: Iterator[PyTree] = iter(())
  if number and (is_final or hasattr(batches, 'position')):
    lease = lease._replace(begin=number * validation.rows(first))
    with contextlib.suppress(Exception):  # Its data may end earlier.
      found = entry.training(task, lease, skips=False)
      later = itertools.chain([next(found)], found)
  yield from later
  yield first
  yield from batches


def _batch_counts(trained: int, *, is_final: bool) -> tuple[int, int]:
  """Returns the usual and the highest number of batches in an estimate of the state.

  Args:
    trained: The number of batches that all islands together have trained on.
    is_final: Whether the estimate is that of the final model.
  """
  few = running_statistics.FEW_BATCHES
  most = max(few, min(STATE_BATCHES, trained)) if is_final else few
  return max(few, min(most, math.ceil(_STATE_SHARE * trained))), most


def _in_turn(
  task: entry.HasBatches,
  leases: Sequence[Lease],
  end: int,
  wanted: int,
  *,
  is_final: bool,
) -> Iterator[tuple[int, PyTree]]:
  """Yields about `wanted` numbered batches, for which the leases take turns.

  They are the last before each lease's batch `end`. Their number does not depend on
  which leases can be read, so the processes of one mesh run the same programs.
  """
  each = math.ceil(wanted / len(leases))
  count = each * len(leases)
  of = functools.partial(
    _from_batch, task, number=max(0, end - each), is_final=is_final
  )
  waiting = collections.deque(map(of, leases))
  number, errors = 0, []
  while waiting and number < count:
    batches = waiting.popleft()
    try:
      batch = next(batches)
    except StopIteration:
      continue
    except Exception as error:  # This machine may lack an island's data.
      errors.append(error)
      continue
    waiting.append(batches)
    yield number, batch
    number += 1
  if len(errors) == len(leases):
    raise errors[0]


class _Dispatched(NamedTuple):
  """A held-out batch that the devices have been given."""

  number: int
  batch: PyTree
  tokens: int
  measured: dict[str, jax.Array]


class ModelEvaluation:
  """The programs that evaluate a model."""

  def __init__(
    self,
    model: PlacedModel,
    state_leases: FindLeases | None = None,
  ) -> None:
    """Compiles nothing yet.

    Args:
      model: The model on its mesh.
      state_leases: Returns the samples from which the model state is estimated,
        with equal weights. By default, they are those of a single data shard.
    """
    self._model = model
    self._state_leases = state_leases or (lambda _: ([Lease(0, 1, 0, -1)], 0))
    self._reported_batches: set[int] = set()  # Held-out ones with a bad loss.
    self._compiled: set[tuple[object, ...]] = set()
    is_gpu = xla.platform(model.mesh) == 'gpu'
    self._options = xla.step_options(model.mesh) if is_gpu else None
    self._measure = self._jit_evaluation(model.batch_sharding)
    self._measure_replicated = self._jit_evaluation(model.replicated)
    self._follow = jax.jit(
      self._train_batch,
      out_shardings=(model.replicated, model.state_shardings),
      compiler_options=self._options,
    )

  def _jit_evaluation(
    self, batch_sharding: jax.sharding.Sharding
  ) -> jax.stages.Wrapped:
    model = self._model
    return jax.jit(
      self._evaluate_batch,
      in_shardings=(
        model.param_shardings,
        model.state_shardings,
        batch_sharding,
        model.frozen_shardings,
        model.replicated,
      ),
      out_shardings=model.replicated,
      compiler_options=self._options,
    )

  def _measured(
    self, params: PyTree, state: PyTree, batch: PyTree, number: int
  ) -> dict[str, jax.Array]:
    """Evaluates a batch. If the devices do not divide it, each gets all rows."""
    model = self._model
    measure, where = self._measure, model.batch_sharding
    parts = sharding.batch_parts(model.mesh)
    if any(np.ndim(x) and len(x) % parts for x in jax.tree.leaves(batch)):
      measure, where = self._measure_replicated, model.replicated
    placed = self._placed(batch, where)
    return dict(self._run(measure, params, state, placed, number))

  def _run(
    self,
    program: jax.stages.Wrapped,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    number: int,
  ) -> PyTree:
    arguments = params, state, batch, self._model.frozen, np.int32(number)
    key = program, *map(jax.typeof, jax.tree.leaves(batch))
    if key not in self._compiled and xla.programs_ahead(self._model.mesh):
      program.lower(*arguments).compile()  # Under the lock, islands would wait.
      self._compiled.add(key)
    with xla.dispatching(self._model.mesh):
      return program(*arguments)

  def _placed(self, batch: PyTree, where: jax.sharding.Sharding) -> PyTree:
    """A program moves a batch to one device with less overhead than `device_put`."""
    if self._model.mesh.size == 1 and sharding.is_on_host(batch):
      return batch
    return sharding.place_batch(batch, where)

  def _train_batch(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    frozen: PyTree,
    number: jax.Array,
  ) -> PyTree:
    return self._model.loss(
      params, state, batch, jax.random.key(number), frozen
    )

  def trace(self, batch: PyTree) -> jax.stages.Traced:
    """Returns the evaluation of a batch of these shapes as a program."""
    model = self._model
    params = with_shardings(model.masters, model.param_shardings)
    state = with_shardings(model.state_shapes, model.state_shardings)
    return self._measure.trace(
      params, state, batch, model.frozen_shapes, np.int32(0)
    )

  def _evaluate_batch(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    frozen: PyTree,
    number: jax.Array,
  ) -> PyTree:
    key = jax.random.key(0)
    if not getattr(self._model.task, 'has_row_keys', False):
      key = jnp.where(number == 0, key, jax.random.fold_in(key, number))
    params = self._model.whole(params, frozen)
    loss, _, metrics = self._model.task_loss(params, state, batch, key, False)
    own = {'loss': loss.astype(jnp.float32)}
    return with_task_metrics(own, metrics)

  def state_for(
    self,
    params: PyTree,
    find_trained: Callable[[], PyTree],
    between: Callable[[], None] = lambda: None,
    occasion: Occasion = AT_END,
    find_mean: Callable[[], PyTree] = lambda: None,
  ) -> PyTree:
    """Returns the model state of parameters that belong to no one island.

    Args:
      params: The parameters.
      find_trained: Returns an island's state, from which learned state continues.
      between: Is called before each batch, and may raise to stop.
      occasion: Selects the training batches.
      find_mean: Returns the mean of the islands' states, or None for that island's.
    """
    if not jax.tree.leaves(self._model.state_shapes):
      return self._model.state_shapes

    def forward(state: PyTree, numbered: tuple[int, PyTree]) -> PyTree:
      between()
      number, batch = numbered
      placed = self._placed(batch, self._model.batch_sharding)
      new = self._run(self._follow, params, state, placed, number)
      # CPUs abort if the collectives of two programs overlap.
      return jax.block_until_ready(new)

    def evaluate(state: PyTree, numbered: tuple[int, PyTree]) -> float:
      between()
      try:
        return float(self._measured(params, state, numbered[1], 0)['loss'])
      except Exception:  # Evaluation may need fields that only test data has.
        return math.nan

    def held_out() -> Iterator[tuple[int, PyTree]]:
      with contextlib.suppress(Exception):  # The evaluation reports the cause.
        batches = enumerate(entry.held_out(self._model.task))
        yield from itertools.islice(batches, running_statistics.FEW_BATCHES)

    put, trained = self._model.put_state, None
    if (found := find_trained()) is not None:
      mean = find_mean()
      trained = running_statistics.Trained(
        put(found),
        forward,
        params,
        evaluate,
        mean if mean is None else put(mean),
        held_out,
      )
    leases, end = self._state_leases(occasion.step)
    is_final = occasion.is_final
    usual, most = _batch_counts(end * len(leases), is_final=is_final)
    read = functools.partial(
      _in_turn, self._model.task, leases, end, is_final=is_final
    )
    return running_statistics.settled(
      lambda state, batch: forward(state, batch)[1],
      self._model.init_state(),
      functools.partial(read, usual),
      trained,
      functools.partial(read, most) if most > usual else None,
    )

  def _dispatched(
    self, params: PyTree, state: PyTree, batches: Iterable[PyTree]
  ) -> Iterator[_Dispatched]:
    """Yields each batch once later ones keep the devices busy while it is read."""
    ahead = xla.programs_ahead(self._model.mesh)
    waiting: collections.deque[_Dispatched] = collections.deque()
    for number, batch in enumerate(batches):
      tokens = validation.batch_tokens(self._model.task, batch)
      if not tokens:  # Its means are 0 / 0.
        continue
      measured = self._measured(params, state, batch, number)
      for x in measured.values() if ahead else ():
        x.copy_to_host_async()
      waiting.append(_Dispatched(number, batch, tokens, measured))
      if len(waiting) > ahead:
        yield waiting.popleft()
    yield from waiting

  def evaluate(
    self, params: PyTree, batches: Iterable[PyTree], state: PyTree
  ) -> dict[str, float]:
    """Returns the means over the batches by tokens, and the number of tokens.

    A batch on which no model has a finite loss is left out and counted as
    `skipped_batches`. If such batches hold most of the tokens, the means are NaN.
    """
    params = self._model.trainable(params)
    sums: dict[str, float] = {}
    total = 0
    skipped: dict[int, int] = {}  # The tokens of each batch that is left out.
    for number, batch, tokens, measured in self._dispatched(
      params, state, batches
    ):
      if not math.isfinite(measured['loss']) and self._is_void(batch, number):
        skipped[number] = tokens
        continue
      for name, value in measured.items():
        sums[name] = sums.get(name, 0.0) + float(value) * tokens
      total += tokens
    if sum(skipped.values()) > total:
      total += sum(skipped.values())
      sums = dict.fromkeys(measured, math.nan)
      logs.tell(logs.WARNING, 'the loss is not finite on most held-out data')
      skipped = {}
    own = {'tokens': total}
    if skipped:
      own[scalars.SKIPPED_BATCHES] = len(skipped)
      self._report_held_out(set(skipped))
    return with_task_metrics(own, {k: x / total for k, x in sums.items()})

  def _is_void(self, batch: PyTree, number: int) -> bool:
    """Returns whether a batch has no finite loss with zero or initial parameters.

    The initial ones alone would not do, because they may be pretrained.
    """
    for is_drawn in (False, True):
      params, state = self._model.init(random=is_drawn)
      if math.isfinite(self._measured(params, state, batch, number)['loss']):
        return False
      del params  # The device need not hold both.
    return True

  def _report_held_out(self, skipped: set[int]) -> None:
    if new := sorted(skipped - self._reported_batches):
      self._reported_batches |= skipped
      logs.tell(
        logs.WARNING,
        f'the evaluation leaves out {len(new)} of its held-out batches, whose loss'
        f' is not finite before training either; the first is number {new[0]}, counted from 0',
      )
