"""Chooses the better of two model states by their losses on a few batches."""

from collections.abc import Callable, Iterable
import itertools

import numpy as np
import numpy.typing as npt

from diloco_jax.pytrees import PyTree

# A corrupt batch harms all ordinary batches, and a rare feature only its own.
_MOST = 0.95
_MIN_BATCHES = 20  # Among these, one corrupt batch cannot prevent that share.
MAX_BATCHES = 50
_STANDARD_ERRORS = 3
_NEGLIGIBLE = 0.01  # A relative difference in the loss.

Evaluate = Callable[[PyTree, PyTree], float]  # (state, batch) -> loss or NaN
_Losses = npt.NDArray[np.float64]  # Of shape [batches, 2].


def _negligible(losses: _Losses) -> float:
  """Returns a difference that does not matter, whatever an outlier's loss is."""
  return _NEGLIGIBLE * float(np.median(np.abs(losses[np.isfinite(losses)])))


def _is_clear(losses: _Losses) -> bool:
  """Returns whether the mean difference is significant, or else surely negligible."""
  if len(losses) < _MIN_BATCHES or not np.isfinite(losses).all():
    return False
  differences = losses[:, 0] - losses[:, 1]
  margin = _STANDARD_ERRORS * differences.std() / np.sqrt(len(differences))
  return bool(margin <= max(abs(differences.mean()), _negligible(losses)))


def _measured(
  evaluate: Evaluate,
  states: tuple[PyTree, PyTree],
  batches: Iterable[PyTree],
  *,
  may_stop: bool,
) -> _Losses:
  """Returns the losses on the batches on which either state has a finite one."""
  losses = np.empty((0, 2))
  for batch in itertools.islice(batches, MAX_BATCHES):
    pair = np.array([evaluate(state, batch) for state in states])
    is_finite = np.isfinite(pair)
    if is_finite.any():
      losses = np.vstack([losses, np.where(is_finite, pair, np.inf)])
    if may_stop and _is_clear(losses):
      break
  return losses


def better(
  evaluate: Evaluate,
  states: tuple[PyTree, PyTree],
  batches: Iterable[PyTree],
  *,
  held_out: Callable[[], Iterable[PyTree]] = tuple,
  rare: Iterable[PyTree] | None = None,
  rare_weight: float = 0.0,
) -> PyTree:
  """Returns the state that is markedly better on nearly all batches, or on average.

  For equal losses, it returns the second. Without a finite loss, it returns the first.

  Args:
    evaluate: Returns the loss of a state on a batch, or NaN.
    states: The two candidates.
    batches: Ordinary batches. Unless there are rare ones, they are read only until
      the winner is clear.
    held_out: Returns the batches that decide if no ordinary one has a finite loss.
    rare: Batches with extreme values, which a small sample would miss. They count
      only toward the average.
    rare_weight: The share of the data that each rare batch stands for.
  """
  losses = _measured(evaluate, states, batches, may_stop=rare is None)
  if not len(losses):
    losses = _measured(evaluate, states, held_out(), may_stop=False)
  if not len(losses):
    return states[0]
  for winner, loser in (0, 1), (1, 0):
    leads = losses[:, loser] - losses[:, winner]
    if np.mean(leads > 0) >= _MOST and np.median(leads) > _negligible(losses):
      return states[winner]
  means = losses.mean(axis=0)
  if rare is not None:
    rare_losses = _measured(evaluate, states, rare, may_stop=False)
    means += rare_weight * rare_losses.sum(axis=0)
  return states[0] if means[0] < means[1] else states[1]
