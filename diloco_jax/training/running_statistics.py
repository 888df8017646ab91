"""Finds the running statistics of merged parameters, for any library's layers.

A statistic is a moving average on which neither the training loss nor other state
depends. Its momentum is measured, which gives the value of each single batch. There are
two candidates, of which the one with the lower loss on training batches is used:

* The winsorized mean of those values fits the merged weights and ignores a corrupt
  batch, but it can miss a rare feature.
* The islands' moving averages have seen such a feature, and also the corrupt batch.

The mean is taken over the most recent batches. More batches are read only if a variance,
or another statistic that is never negative, shows signs of rare values.

Other state is learned, such as the codebook of a VQ-VAE. The parameters were trained
for it, so its candidates are an island's trained state and a continuation of that state.
The same holds for an average that the model corrects by a counter. An average of the
weights is kept as the island has it.
"""

from collections.abc import (
  Callable,
  Collection,
  Iterable,
  Iterator,
  Mapping,
  Sequence,
)
import functools
import itertools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.training import local_shards
from diloco_jax.training import state_comparison
from diloco_jax.training import validation

_SHIFTS = (1024.0, 4096.0)  # Large, so that rounding hardly affects the slope.
_TOLERANCE = 1e-6
_SAME = 0.01  # A relative difference that rounding to bfloat16 explains.
_SAMPLE_BATCHES = 7  # The momentum is measured on the median of these.
FEW_BATCHES = 50  # Learned state continues for these.
_ENDS = 4
_EXTREME = 10.0  # A batch's value is extreme if it is this many times the mean.
_UNSEEN = (
  2.0  # An average this many times the highest value has seen other values.
)
_RARE_BATCHES = 16  # The most batches with extreme values in a comparison.

Update = Callable[[PyTree, PyTree], PyTree]  # (state, batch) -> state
Read = Callable[[], Iterable[PyTree]]  # Returns batches from the first one on.
_Step = Callable[[PyTree], PyTree]


class Trained(NamedTuple):
  """An island's model state, and the forward pass that shows how it is used."""

  state: PyTree
  forward: Callable[
    [PyTree, PyTree], tuple[jax.Array, PyTree]
  ]  # With the loss.
  params: PyTree = None  # Those whose state is estimated.
  # Returns the loss of a state on a batch in evaluation mode, or NaN.
  evaluate: state_comparison.Evaluate = lambda *_: math.nan
  mean: PyTree = None  # Of the states of all islands, if it is known.
  # Returns the batches of the comparison if `evaluate` accepts no training batch.
  held_out: Read = tuple


def _on_host(state: PyTree, leaves: Iterable[int]) -> dict[int, PyTree]:
  flat = jax.tree.leaves(state)
  return {k: np.asarray(flat[k], np.float64) for k in leaves}


def _replaced(state: PyTree, values: dict[int, PyTree]) -> PyTree:
  flat, structure = jax.tree.flatten(state)
  for k, x in values.items():
    # Across processes, `jax.device_put` would compare the values of all of them.
    flat[k] = local_shards.place(np.asarray(x, flat[k].dtype), flat[k].sharding)
  return jax.tree.unflatten(structure, flat)


def _slopes(step: _Step, state: PyTree, leaves: list[int]) -> dict[int, float]:
  """Returns m for those of `leaves` that one step maps to m * leaf + c."""
  before, after = _on_host(state, leaves), _on_host(step(state), leaves)
  found: dict[int, list[npt.NDArray[np.float64]]] = {k: [] for k in leaves}
  for size in _SHIFTS:
    shifts = {
      k: size * np.linspace(1, 2, x.size).reshape(x.shape)
      for k, x in before.items()
    }
    shifted = _replaced(state, {k: before[k] + shifts[k] for k in leaves})
    for k, x in _on_host(step(shifted), leaves).items():
      found[k].append((x - after[k]) / shifts[k])
  return {
    k: float(np.mean(x))
    for k, x in found.items()
    if np.isfinite(np.stack(x)).all() and np.ptp(x) < _TOLERANCE
  }


def _precise_leaves(state: PyTree) -> list[int]:
  return [
    k
    for k, x in enumerate(jax.tree.leaves(state))
    if validation.is_float(x) and not validation.is_low_precision(x) and x.size
  ]


def _momenta(step: _Step, state: PyTree) -> dict[int, float]:
  """Returns the momentum of each leaf that is a moving average, by position."""
  leaves = _precise_leaves(state)
  slopes = _slopes(step, state, leaves)
  for k in leaves:
    if k not in slopes:  # The shift of another leaf may have disturbed it.
      slopes |= _slopes(step, state, [k])
  return {k: m for k, m in slopes.items() if _TOLERANCE < m < 1 - _TOLERANCE}


def _spoils(state: PyTree, new: PyTree) -> bool:
  """Returns whether an update has made a finite value NaN or infinite."""
  return any(
    (np.isfinite(np.asarray(x)) & ~np.isfinite(np.asarray(y))).any()
    for x, y in zip(jax.tree.leaves(state), jax.tree.leaves(new), strict=True)
    if validation.is_float(x)
  )


def _mixed(state: PyTree, other: PyTree, leaves: Collection[int]) -> PyTree:
  """Returns `state` with some leaves of `other`."""
  flat, structure = jax.tree.flatten(state)
  others = jax.tree.leaves(other)
  return jax.tree.unflatten(
    structure, [others[k] if k in leaves else x for k, x in enumerate(flat)]
  )


def _trained_momenta(
  step: _Step, trained: PyTree, initial: PyTree
) -> dict[int, float]:
  """Returns the momenta with an island's counters, on which they may depend."""
  # An outlier in the island's averages would hide them behind rounding errors.
  counted = _mixed(trained, initial, _precise_leaves(initial))
  return _momenta(step, trained) | _momenta(step, counted)


def _statistics(
  trained: Trained, initial: PyTree, batch: PyTree, averages: Collection[int]
) -> list[int]:
  """Returns the averages on which neither the loss nor other state depends."""

  def results(state: PyTree) -> list[PyTree]:
    loss, new = trained.forward(state, batch)
    return [*named.named(new).values(), loss]

  expected = results(trained.state)

  def are_unused(leaves: Collection[int]) -> bool:
    found = results(_mixed(trained.state, initial, leaves))
    return all(
      k in leaves
      or np.asarray(x).tobytes() == np.asarray(expected[k]).tobytes()
      for k, x in enumerate(found)
    )

  if are_unused(averages):
    return list(averages)
  return [k for k in averages if are_unused([k])]


def _is_parameter(value: PyTree, params: PyTree) -> bool:
  """Returns whether a value equals one parameter, or all of them flattened."""
  leaves = jax.tree.leaves(params)
  candidates = [x for x in leaves if x.size == value.size]
  if len(leaves) > 1 and sum(x.size for x in leaves) == value.size:
    candidates.append(jnp.concatenate([x.ravel() for x in leaves]))
  return any(
    jnp.linalg.norm(x.ravel() - np.float32(value).ravel())
    <= _SAME * np.linalg.norm(value)
    for x in candidates
  )


def _of_weights(
  update: Update,
  state: PyTree,
  trained: Trained,
  sample: Sequence[PyTree],
  averages: Collection[int],
) -> list[int]:
  """Returns the trained averages that follow a parameter, whatever the batch.

  Not depending on the batch is not enough, because the input of a normalization
  may be fixed, as the features of a whole graph are.
  """
  initial = _on_host(state, averages)

  def after(start: float, batch: PyTree) -> dict[int, PyTree]:
    values = {k: np.full_like(x, start) for k, x in initial.items()}
    return _on_host(update(_replaced(state, values), batch), averages)

  added, other = after(0, sample[0]), after(0, sample[-1])
  of_one, own = after(1, sample[0]), _on_host(trained.state, averages)
  with np.errstate(all='ignore'):
    return [
      k
      for k, x in added.items()
      if np.array_equal(x, other[k]) and not np.array_equal(own[k], initial[k])
      if _is_parameter(x / (1 - (of_one[k] - x)), trained.params)
    ]


def _bias_corrected(
  trained: Trained, initial: PyTree, batch: PyTree, averages: Collection[int]
) -> list[int]:
  """Returns the averages that begin at zero, if evaluation reads a step counter.

  The model may then correct them for that start, which a mean does not have.
  """
  state = trained.state
  leaves = jax.tree.leaves(state)
  scalars = [
    k
    for k, x in enumerate(leaves)
    if x.size == 1 and isinstance(x.dtype, np.dtype)
  ]
  before = _on_host(state, scalars)
  after = _on_host(trained.forward(state, batch)[1], scalars)
  doubled = {k: 2 * x for k, x in after.items() if x == before[k] + 1}
  if not doubled:
    return []
  own, later = (
    trained.evaluate(x, batch) for x in (state, _replaced(state, doubled))
  )
  if own == later or math.isnan(own):
    return []
  return [k for k, x in _on_host(initial, averages).items() if not x.any()]


def _keeping(
  update: Update, leaves: Collection[int], state: PyTree, batch: PyTree
) -> PyTree:
  return _mixed(update(state, batch), state, leaves)


def _change(state: PyTree, new: PyTree) -> float:
  """Returns the largest change of a value."""
  leaves = _precise_leaves(state)
  before, after = _on_host(state, leaves), _on_host(new, leaves)
  with np.errstate(invalid='ignore'):  # A state may start with infinite values.
    sizes = [np.abs(after[k] - before[k]).max() for k in leaves]
  return float(np.max(sizes, initial=0.0))


def _median_batch(
  update: Update, state: PyTree, batches: Sequence[PyTree]
) -> PyTree:
  """Returns the batch that changes the state by the median amount."""
  changes = [_change(state, update(state, x)) for x in batches]
  order = np.argsort(changes)[: max(1, np.isfinite(changes).sum())]
  return batches[int(order[(len(order) - 1) // 2])]


class _Reader:
  """Reads batches repeatedly, beginning with the first that keeps a state finite.

  The first reading continues that of the sample, because seeking can be slow.
  """

  def __init__(self, update: Update, state: PyTree, read: Read) -> None:
    self._open: Read = lambda: itertools.dropwhile(
      lambda batch: _spoils(state, update(state, batch)), read()
    )
    unread = iter(self._open())
    self.sample = list(itertools.islice(unread, _SAMPLE_BATCHES))
    self._opened = [itertools.chain(self.sample, unread)]

  def __call__(self) -> Iterator[PyTree]:
    return self._opened.pop() if self._opened else iter(self._open())


def _of_batch(
  state: PyTree, new: PyTree, momenta: Mapping[int, float]
) -> dict[int, PyTree]:
  """Returns the values that have moved the averages from `state` to `new`."""
  before, after = _on_host(state, momenta), _on_host(new, momenta)
  return {
    k: before[k] + (after[k] - before[k]) / (1 - m) for k, m in momenta.items()
  }


class _WinsorizedMean:
  """A mean in which each element's two extremes count as their neighbors."""

  def __init__(self) -> None:
    self._ends: list[PyTree] = []  # The two lowest and the two highest values.
    self._inner: PyTree = 0.0  # The sum of the others.
    self._count = 0
    self.lowest: PyTree = np.inf
    self.highest: PyTree = -np.inf
    self.highest_at: PyTree = 0  # The number of each highest value's batch.

  def add(self, value: PyTree, number: int) -> None:
    self._count += 1
    self.highest_at = np.where(value > self.highest, number, self.highest_at)
    self._ends = list(np.sort([*self._ends, value], axis=0))
    self.lowest = self._ends[0]
    self.highest = self._ends[-1]
    if len(self._ends) > _ENDS:
      self._inner += self._ends.pop(_ENDS // 2)

  def result(self) -> PyTree:
    if self._count < _ENDS:
      return np.median(self._ends, axis=0)
    return (self._inner + 2 * (self._ends[1] + self._ends[2])) / self._count


class _Estimate(NamedTuple):
  """A state with the winsorized means of some batches."""

  state: PyTree
  means: Mapping[int, _WinsorizedMean]
  batch_count: int


def _estimated(
  update: Update,
  state: PyTree,
  batches: Iterable[PyTree],
  momenta: Mapping[int, float],
  gives_up: Callable[[_Estimate], bool] = lambda _: False,
) -> _Estimate:
  """Returns the winsorized means, given a state with usual values.

  The other leaves continue over the first `FEW_BATCHES`. After those, it asks
  `gives_up` whether to stop.
  """
  means = {k: _WinsorizedMean() for k in momenta}
  read = itertools.islice(batches, None if momenta else FEW_BATCHES)
  number = 0
  for number, batch in enumerate(read):
    if number == FEW_BATCHES and gives_up(_Estimate(state, means, number)):
      break
    if _spoils(state, new := update(state, batch)):
      continue
    for k, x in _of_batch(state, new, momenta).items():
      means[k].add(x, number)
    # Every batch moves usual values, so an outlier cannot round others away.
    if number < FEW_BATCHES:
      state = _mixed(new, state, momenta)
    # A momentum that grows with a counter draws each value towards these.
    if number >= _ENDS:
      state = _replaced(state, {k: x.result() for k, x in means.items()})
  state = _replaced(state, {k: x.result() for k, x in means.items()})
  return _Estimate(state, means, number + 1)


def _scales(
  estimate: _Estimate, averaged: PyTree
) -> Iterator[tuple[_WinsorizedMean, PyTree]]:
  """Yields the mean and the islands' average of each leaf that is never negative.

  A model divides by such values, so one that is far too small ruins a prediction.
  """
  for k, average in _on_host(averaged, estimate.means).items():
    mean = estimate.means[k]
    rounding = _SAME * np.max(np.maximum(mean.highest, average))
    if np.min(mean.lowest) >= -rounding:
      yield mean, average


def _may_miss_rare_values(estimate: _Estimate, averaged: PyTree) -> bool:
  """Returns whether a scale is zero, has extreme values, or is larger on the islands."""
  return any(
    np.any(mean.highest >= _EXTREME * mean.result())
    or np.any(average >= _UNSEEN * mean.highest)
    for mean, average in _scales(estimate, averaged)
  )


def _rare_batches(
  estimate: _Estimate, averaged: PyTree, read: Read
) -> Iterator[PyTree] | None:
  """Returns the batches whose values exceed either candidate the most, if any do."""
  excess = np.zeros(estimate.batch_count)
  for mean, average in _scales(estimate, averaged):
    smaller = np.minimum(mean.result(), average)
    ratio = mean.highest / np.maximum(smaller, np.finfo(np.float32).tiny)
    np.fmax.at(excess, mean.highest_at, ratio)
  largest = np.argsort(-excess)[:_RARE_BATCHES]
  numbers = {int(k) for k in largest if excess[k] >= _EXTREME}
  if not numbers:
    return None
  numbered = zip(range(max(numbers) + 1), read(), strict=False)
  return (batch for number, batch in numbered if number in numbers)


def _with_statistics(
  update: Update,
  initial: PyTree,
  usual: PyTree,
  leaves: Collection[int],
  trained: Trained,
  read: Read,
  read_more: Read | None,
) -> PyTree:
  """Returns the state with the better candidate for its statistics.

  Args:
    update: A forward pass in training mode, which returns the new state.
    initial: A state whose statistics have their initial values.
    usual: A batch that is no outlier.
    leaves: The positions of the statistics.
    trained: Has the islands' averages.
    read: Returns the most recent batches.
    read_more: Returns a longer series of batches, if one exists.
  """
  momenta = _momenta(lambda state: update(state, usual), initial)
  momenta = {k: m for k, m in momenta.items() if k in leaves}
  first = _of_batch(initial, update(initial, usual), momenta)
  start = _replaced(initial, first)
  islands = trained.state if trained.mean is None else trained.mean
  averaged = _mixed(initial, islands, leaves)

  def needs_more(estimate: _Estimate) -> bool:
    return bool(read_more) and _may_miss_rare_values(estimate, averaged)

  source = read
  estimate = _estimated(update, start, source(), momenta, needs_more)
  if read_more and needs_more(estimate):
    source = read_more
    estimate = _estimated(update, start, source(), momenta)
  estimated = _mixed(initial, estimate.state, leaves)
  if not _change(averaged, initial):
    return estimated  # No island has taken a step.
  return state_comparison.better(
    trained.evaluate,
    (averaged, estimated),
    read(),
    held_out=trained.held_out,
    rare=_rare_batches(estimate, averaged, source),
    rare_weight=1 / estimate.batch_count,
  )


def _as_bytes(state: PyTree) -> list[bytes]:
  return [np.asarray(x).tobytes() for x in named.named(state).values()]


def _learned(
  update: Update,
  initial: PyTree,
  trained: Trained,
  leaves: Collection[int],
  read: Read,
  read_more: Read,
) -> PyTree:
  """Returns the island's state, with these leaves continued if that is better.

  They continue over the older batches. The island's state depends most on the recent
  ones, so one corrupt batch seldom harms both candidates.
  """
  if not leaves:
    return trained.state
  continued = _estimated(update, trained.state, read_more(), {}).state
  continued = _mixed(trained.state, continued, leaves)
  if _as_bytes(trained.state) == _as_bytes(initial):
    return continued  # No island has taken a step.
  candidates = trained.state, continued
  return state_comparison.better(
    trained.evaluate, candidates, read(), held_out=trained.held_out
  )


def mean_of(states: Iterable[tuple[int, PyTree]]) -> PyTree:
  """Returns the mean of islands' states on the host, weighted by their steps.

  Leaves that cannot be statistics are those of the last one.
  """
  mean, total = None, 0
  for steps, state in states:
    total += steps
    leaves = _precise_leaves(state)
    own = _on_host(state, leaves)
    before = _on_host(state if mean is None else mean, leaves)
    flat, structure = jax.tree.flatten(state)
    for k, x in before.items():
      with np.errstate(invalid='ignore'):
        flat[k] = np.asarray(x + (own[k] - x) * steps / total, flat[k].dtype)
    mean = jax.tree.unflatten(structure, flat)
  return mean


def settled(
  update: Update,
  initial: PyTree,
  read: Read,
  trained: Trained | None = None,
  read_more: Read | None = None,
) -> PyTree:
  """Returns the state for some parameters, given their training batches.

  Leaves that are not moving averages, such as counters, are only updated.
  Batches that would make the state NaN or infinite are left out.

  Args:
    update: A forward pass in training mode, which returns the new state.
    initial: The initial state, on devices.
    read: Returns the most recent batches, for the estimate and the comparisons.
    trained: Replaces all of the initial state except for mere statistics. Without
      it, no island has trained yet, and there is nothing to compare.
    read_more: Returns a longer series of batches that begins earlier, if one exists.
  """
  if trained is None and read_more:
    read = read_more  # No island's average would reveal rare values.
  recent = _Reader(update, initial, read)
  sample = recent.sample
  if not sample:
    return trained.state if trained else initial
  # An outlier would hide the momentum behind rounding errors.
  usual = _median_batch(update, initial, sample)

  def step(state: PyTree) -> PyTree:
    return update(state, usual)

  momenta = _momenta(step, initial)
  if trained is None:
    start = _replaced(initial, _of_batch(initial, step(initial), momenta))
    return _estimated(update, start, recent(), momenta).state
  averages = momenta | _trained_momenta(step, trained.state, initial)
  kept = _of_weights(update, initial, trained, sample, averages)
  corrected = _bias_corrected(trained, initial, usual, averages)
  others = averages.keys() - {*kept, *corrected}
  statistics = _statistics(trained, initial, usual, others)
  leaves = jax.tree.leaves(initial)
  learned = set(range(len(leaves))) - {*kept, *statistics}
  continuing = functools.partial(_keeping, update, kept)
  state = _learned(
    continuing, initial, trained, learned, recent, read_more or recent
  )
  if not statistics:
    return state
  # Counters and random keys advance, as they do in training.
  fixed = {*kept, *(k for k in learned if validation.is_float(leaves[k]))}
  estimating = functools.partial(_keeping, update, fixed)
  start = _mixed(state, initial, statistics)
  found = _with_statistics(
    estimating, start, usual, statistics, trained, recent, read_more
  )
  return _mixed(state, found, statistics)
