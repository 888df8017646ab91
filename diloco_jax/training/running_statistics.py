"""Estimates a model's running statistics, whatever their momentum.

After n batches, a moving average with momentum m still holds m**n of its
initial value: 95% after 50 batches at m = 0.999. Instead of waiting for that to
decay, this module measures m and removes the remainder, as Adam's bias
correction does.

Other state is learned, such as the codebook of a VQ-VAE. The parameters were
trained for it, so it continues from an island's trained state. An average of the
weights is kept as the island has it.

The estimate assumes that the momentum is constant and that the model uses the
averages as they are. It is therefore compared with the island's state.

A batch with huge statistics may be corrupt, or may hold a rare value that the
model must know. Its size cannot tell which, so its effect is measured: it is left
out only if it makes the model worse on ordinary batches.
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
from diloco_jax.training import validation

# A first estimate after this many batches keeps the rounding errors of the
# second correction small.
FIRST_BATCHES = 10
_SHIFTS = (1024.0, 4096.0)  # Large, so that rounding hardly affects the slope.
_TOLERANCE = 1e-6
_SAME = 0.01  # A relative difference that rounding to bfloat16 explains.
_SAMPLE_BATCHES = 7  # These show what is usual, and compare two states.
_OUTLIER_FACTOR = 100.0  # Of a batch's statistics, relative to the median.
_GAP = 10.0  # Statistics that are closer than this factor are of one kind.
_CORRUPT_MAX = 2  # More outliers than this may be a part of the data.
# Most of an island's batches must count, or its unusual data would look corrupt.
ISLAND_BATCHES = 2 * _CORRUPT_MAX + 1
_CLEARLY_BETTER = 0.1  # A difference of losses, relative to the lower one.
_FAR = 1.5  # A ratio of two losses that noise does not explain.
_LARGER = 1.1  # The loss of a rare row is very sensitive to its variance.
_IRREGULAR = 4.0  # Of a variance in one batch, relative to its mean.

Update = Callable[[PyTree, PyTree], PyTree]  # (state, batch) -> state
_Step = Callable[[PyTree], PyTree]
_Evaluate = Callable[[PyTree, PyTree], float]  # (state, batch) -> loss


class Trained(NamedTuple):
  """An island's model state, and the forward pass that shows how it is used."""

  state: PyTree
  forward: Callable[
    [PyTree, PyTree], tuple[jax.Array, PyTree]
  ]  # With the loss.
  # Returns the loss of a state on a batch in evaluation mode, or NaN.
  evaluate: Callable[[PyTree, PyTree], float] | None = None
  params: PyTree = None  # Those whose state is estimated.


def _on_host(state: PyTree, leaves: Iterable[int]) -> dict[int, PyTree]:
  flat = jax.tree.leaves(state)
  return {k: np.asarray(flat[k], np.float64) for k in leaves}


def _replaced(state: PyTree, values: dict[int, PyTree]) -> PyTree:
  flat, structure = jax.tree.flatten(state)
  for k, x in values.items():
    flat[k] = jax.device_put(np.asarray(x, flat[k].dtype), flat[k].sharding)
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
    if np.isfinite(x).all() and np.ptp(x) < _TOLERANCE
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


def _keeping(
  update: Update, leaves: Collection[int], state: PyTree, batch: PyTree
) -> PyTree:
  return _mixed(update(state, batch), state, leaves)


def _contribution(
  state: PyTree, new: PyTree, momenta: Mapping[int, float]
) -> float:
  """Returns the largest value that one batch has added to a moving average."""
  before, after = _on_host(state, momenta), _on_host(new, momenta)
  with np.errstate(invalid='ignore'):  # A state may start with infinite values.
    sizes = [np.abs(after[k] - m * before[k]).max() for k, m in momenta.items()]
  return float(np.max(sizes, initial=0.0))


def _outlier_size(
  state: PyTree, usual: PyTree, momenta: Mapping[int, float]
) -> float:
  return _OUTLIER_FACTOR * _contribution(state, usual, momenta) or math.inf


def _median_batch(
  update: Update, state: PyTree, batches: Sequence[PyTree]
) -> PyTree:
  """Returns the batch that changes the state by the median amount."""
  leaves = _precise_leaves(state)
  changes = [
    _contribution(state, update(state, x), dict.fromkeys(leaves, 1.0))
    for x in batches
  ]
  order = np.argsort(changes)[: max(1, np.isfinite(changes).sum())]
  return batches[order[(len(order) - 1) // 2]]


def _median_loss(losses: Iterable[float | jax.Array]) -> float:
  return float(np.median([math.inf if math.isnan(x) else x for x in losses]))


def _usual_loss(
  evaluate: _Evaluate | None, sample: Sequence[PyTree], state: PyTree
) -> float:
  if evaluate is None:
    return math.inf
  return _median_loss(evaluate(state, x) for x in sample)


def _mean_loss(
  evaluate: _Evaluate | None,
  batches: Iterable[PyTree],
  state: PyTree,
  omitted: int,
) -> float:
  """Returns the mean of the finite losses, without the `omitted` highest ones."""
  if evaluate is None:
    return math.inf
  losses = sorted(filter(math.isfinite, (evaluate(state, x) for x in batches)))
  kept = losses[: len(losses) - omitted]
  return float(np.mean(kept)) if kept else math.inf


def _is_clearly_lower(loss: float, other: float) -> bool:
  return loss + _CLEARLY_BETTER * abs(loss) < other


class _Estimate(NamedTuple):
  """The result of one pass over the batches.

  Attributes:
    state: The estimated state.
    largest: The size of the largest batch in it.
    left_out: The sizes of the outliers, in ascending order.
    means: Each statistic with equal weights for all batches. A moving average
      with a low momentum soon forgets a rare value.
    peaks: The largest value of each statistic in any one batch.
  """

  state: PyTree
  largest: float
  left_out: list[float]
  means: dict[int, PyTree]
  peaks: dict[int, PyTree]


def _estimate(
  update: Update,
  state: PyTree,
  averages: Mapping[int, float],
  statistics: Collection[int],
  batches: Iterable[PyTree],
  size_max: float,
) -> _Estimate:
  """Averages the batches up to a size. `averages` has the momentum of each leaf."""
  momenta = {k: averages[k] for k in statistics if k in averages}
  largest = 0.0
  left_out = []
  means = {k: np.zeros_like(x) for k, x in _on_host(state, momenta).items()}
  peaks = {k: np.zeros_like(x) for k, x in means.items()}
  total = 0
  batches = iter(batches)
  for stage in (itertools.islice(batches, FIRST_BATCHES), batches):
    start = _on_host(state, momenta)
    count = 0
    for batch in stage:
      new = update(state, batch)
      if _spoils(state, new):
        continue
      size = _contribution(state, new, averages)
      if size > size_max:
        left_out.append(size)
      else:
        largest = max(largest, size)
        total += 1
        before = _on_host(state, momenta)
        for k, x in _on_host(new, momenta).items():
          own = (x - momenta[k] * before[k]) / (1 - momenta[k])
          means[k] += (own - means[k]) / total
          peaks[k] = np.maximum(peaks[k], own)
        state = new
        count += 1
    if count:
      end = _on_host(state, momenta)
      state = _replaced(state, {
        k: start[k] + (end[k] - start[k]) / (1 - m**count)
        for k, m in momenta.items()
      })  # fmt: skip
  return _Estimate(state, largest, sorted(left_out), means, peaks)


def _unforgotten(found: _Estimate) -> PyTree:
  """Returns the state with the huge values that its moving averages have lost."""
  values = {
    k: np.where(found.means[k] > _GAP * np.abs(x), found.means[k], x)
    for k, x in _on_host(found.state, found.means).items()
  }
  return _replaced(found.state, values)


def _with_rare_batches(
  found: _Estimate,
  up_to: Callable[[float], _Estimate],
  usual_loss: Callable[[PyTree], float],
) -> _Estimate:
  """Adds groups of outliers, from the smallest on, until one does harm."""
  sizes = [found.largest, *found.left_out, math.inf]
  ends = [x for x, above in itertools.pairwise(sizes) if above > _GAP * x]
  # No gap separates a heavy tail from the ordinary batches.
  if ends[0] > found.largest:
    found = up_to(2 * ends[0])
  loss = usual_loss(found.state)
  for size in ends[1:]:
    wider = up_to(2 * size)
    if math.isinf(loss):  # The task cannot evaluate a training batch.
      is_corrupt = len(found.left_out) <= _CORRUPT_MAX
    else:
      is_corrupt = _is_clearly_lower(loss, usual_loss(_unforgotten(wider)))
    if is_corrupt:
      break
    found = wider
  return found


def _rare_variances(
  found: _Estimate, initial: PyTree, own: PyTree, reach: float
) -> dict[int, PyTree]:
  """Returns higher variances for rare features, by the position of their leaf.

  A few batches easily underestimate them, which magnifies the rare values. The
  island's `own` state has seen many more. A statistic counts as a variance if its
  initial values are positive. A heavy tail may explain a variance of up to `reach`
  times that of the largest batch.
  """
  starts = _on_host(initial, found.means)
  others = _on_host(own, found.means)
  raised = {}
  for k, old in _on_host(found.state, found.means).items():
    if not (starts[k] > 0).all():
      continue
    mean = found.means[k]
    peak = found.peaks[k]
    other = np.nan_to_num(others[k], posinf=0.0)
    # The island's value may be stale or corrupt, so the peak bounds it.
    is_tail = (peak + starts[k] < other) & (other < reach * peak)
    bounded = np.where(is_tail, other, np.clip(other, mean, peak))
    new = np.where(peak > _IRREGULAR * mean, bounded, old)
    is_unseen = other > _OUTLIER_FACTOR * peak + starts[k]
    is_unseen &= is_unseen.mean() <= 0.5  # A corrupt batch raises most of them.
    is_constant = np.abs(old) < _TOLERANCE
    new = np.where(is_unseen | is_constant, np.maximum(new, other), new)
    is_larger = new > _LARGER * old + _TOLERANCE
    if is_larger.any():
      raised[k] = np.where(is_larger, new, old)
  return raised


def _with_rare_variances(
  found: _Estimate,
  initial: PyTree,
  own: PyTree,
  usual_loss: Callable[[PyTree], float],
) -> PyTree:
  """Raises the variances of rare features as far as that does no harm."""
  for reach in (_GAP, 1.0):
    if raised := _rare_variances(found, initial, own, reach):
      wider = _replaced(found.state, raised)
      loss = usual_loss(wider)
      if not math.isinf(loss) and not _is_clearly_lower(
        usual_loss(found.state), loss
      ):
        return wider
  return found.state


def _of_islands(
  found: _Estimate,
  initial: PyTree,
  evaluate: _Evaluate | None,
  sample: Sequence[PyTree],
  batches: Iterable[PyTree],
) -> _Estimate:
  """Gives all batches equal weights, except where their moving average is better.

  That average may have forgotten a corrupt batch that is too small for an outlier,
  or have a higher variance for a rare feature. The mean loss has to confirm either,
  because the usual loss ignores what a minority of the islands needs.
  """
  usual_loss = functools.partial(_usual_loss, evaluate, sample)
  mean_loss = functools.partial(_mean_loss, evaluate, batches)
  even = found._replace(state=_replaced(found.state, found.means))
  if _is_clearly_lower(usual_loss(found.state), usual_loss(even.state)):
    losses = (mean_loss(x.state, _CORRUPT_MAX) for x in (found, even))
    if _is_clearly_lower(*losses):
      return found
  raised = _with_rare_variances(even, initial, found.state, usual_loss)
  if raised is even.state or _is_clearly_lower(
    mean_loss(even.state, 0), mean_loss(raised, 0)
  ):
    return even
  return found._replace(state=raised)


def _is_own_better(
  found: _Estimate,
  trained: Trained,
  initial: PyTree,
  sample: Sequence[PyTree],
  batches: Iterable[PyTree],
  are_alike: bool,
) -> bool:
  """Returns whether the island's state is clearly better than the estimate.

  An estimate that reproduces the loss in training mode is right, even if other
  statistics happen to give a somewhat lower one.
  """
  evaluate = trained.evaluate
  if evaluate is None:
    return False
  # Unlike the median, the mean shows rare rows.
  corrupt = min(len(found.left_out), _CORRUPT_MAX)
  mean_loss = functools.partial(_mean_loss, evaluate, batches, omitted=corrupt)
  if len(found.left_out) > _CORRUPT_MAX:
    # The island has read such batches too, and only its state fits them.
    if _GAP * abs(mean_loss(trained.state)) < mean_loss(found.state):
      return True
  estimated = _median_loss(evaluate(found.state, x) for x in sample)
  own = _median_loss(evaluate(trained.state, x) for x in sample)
  if not _is_clearly_lower(own, estimated):
    return False
  training = _median_loss(trained.forward(trained.state, x)[0] for x in sample)
  is_right = abs(estimated - training) <= _CLEARLY_BETTER * abs(training)
  leaves = dict.fromkeys(_precise_leaves(initial), 1.0)
  has_trained = _contribution(initial, trained.state, leaves) > 0
  if is_right and not (has_trained and 0 < _FAR * own < estimated):
    return False
  if not are_alike:  # The sample may favor the island's own data.
    return mean_loss(trained.state) < mean_loss(found.state)
  return not _is_clearly_lower(mean_loss(found.state), mean_loss(trained.state))


def settled(
  update: Update,
  state: PyTree,
  batches: Iterable[PyTree],
  trained: Trained | None = None,
  evaluate: _Evaluate | None = None,
  are_alike: bool = True,
) -> PyTree:
  """Returns the state after `batches`, with no trace of its initial averages.

  Leaves that are not moving averages, such as counters, are only updated.
  Batches that would make the state NaN or infinite are left out, and so are
  those whose statistics are far larger than usual and harm the other batches.

  Args:
    update: A forward pass in training mode, which returns the new state.
    state: The initial state, on devices.
    batches: Training batches. They may be read several times, so those of an
      iterator are kept in memory.
    trained: Replaces all of the initial state except for mere statistics. It
      replaces those too if that is clearly better.
    evaluate: Stands in for `trained.evaluate` if there is no trained state.
    are_alike: If not, several islands supply `ISLAND_BATCHES` or more each.
  """
  if isinstance(batches, Iterator):
    batches = list(batches)
  unread = itertools.dropwhile(
    lambda batch: _spoils(state, update(state, batch)), batches
  )
  sample = list(itertools.islice(unread, _SAMPLE_BATCHES))
  if not sample:
    return trained.state if trained else state
  # An outlier would hide the momentum behind rounding errors.
  usual = _median_batch(update, state, sample)

  def step(state: PyTree) -> PyTree:
    return update(state, usual)

  initial = state
  averages = _momenta(step, state)
  statistics = list(averages)
  if trained is not None:
    evaluate = trained.evaluate
    candidates = averages | _trained_momenta(step, trained.state, state)
    kept = _of_weights(update, state, trained, sample, candidates)
    statistics = _statistics(trained, state, usual, candidates.keys() - kept)
    update = functools.partial(_keeping, update, kept)
    state = _mixed(trained.state, state, statistics)
    averages = _momenta(step, state)
  usual_loss = functools.partial(_usual_loss, evaluate, sample)
  estimate = functools.partial(_estimate, update, state, averages, statistics)
  size_max = _outlier_size(state, step(state), averages)
  if not are_alike:  # Far from their values, the means have rounding errors.
    near = _mixed(state, estimate(sample, size_max).state, statistics)
    estimate = functools.partial(_estimate, update, near, averages, statistics)
  found = estimate(itertools.chain(sample, unread), size_max)
  if found.left_out:
    up_to = functools.partial(estimate, batches)
    found = _with_rare_batches(found, up_to, usual_loss)
  if not are_alike:
    found = _of_islands(found, state, evaluate, sample, batches)
  own = trained.state if trained else found.state
  raised = _with_rare_variances(found, state, own, usual_loss)
  found = found._replace(state=raised)
  others = initial, sample, batches, are_alike
  if trained and _is_own_better(found, trained, *others):
    # Its moving averages may have forgotten a value that the estimate has seen.
    better = found._replace(state=trained.state)
    return _with_rare_variances(better, state, raised, usual_loss)
  return found.state
