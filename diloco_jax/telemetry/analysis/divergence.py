"""Finds a run whose loss ends far above its best value or its start."""

from collections.abc import Iterable, Sequence
import statistics

import numpy as np

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.analysis import history
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import sites

# The relative rise that counts. Training losses are noisier than held-out ones,
# and may come from other data.
HELD_OUT_RISE, TRAINING_RISE = 0.25, 1.0
RISE_MIN = 0.02  # Keeps losses near zero from counting.


def _is_far_above(loss: float, reference: float, rise: float) -> bool:
  return loss - reference > max(rise * abs(reference), RISE_MIN)


def _training_loss(by_island: Iterable[Iterable[float]]) -> float | None:
  losses = [loss for own in by_island for loss in own]
  return statistics.median(losses) if losses else None


def _loss_until(island: history.Island, step: int) -> list[float]:
  """Returns an island's last training losses up to a step."""
  steps = island.curves.column('step')
  losses = island.curves.column('loss', spikes=False)
  known = ~np.isnan(losses)
  count = max(1, int((steps[known] <= step).sum()))
  return list(losses[known][:count][-len(island.first_losses) :])


def _has_diverged_early(run: overview.Overview, final: float) -> bool:
  """Returns whether a run diverged before its first evaluation, for good.

  A curriculum may raise the training loss as early, or lead to a held-out loss that
  is far above the first training loss. So both must be the case.
  """
  first = (run.evaluator[0].get('global_step') if run.evaluator else 0) or 0
  islands = run.history.islands.values()
  start = _training_loss(x.first_losses[:1] for x in islands)
  early = _training_loss(_loss_until(x, first) for x in islands)
  if start is None or early is None:
    return False
  return _is_far_above(min(early, final), start, TRAINING_RISE)


def has_improved(run: overview.Overview, losses: Sequence[float]) -> bool:
  """Returns whether falling held-out losses show that a run has not diverged."""
  if not losses or losses[-1] >= losses[0]:
    return False
  return not (
    _has_diverged_early(run, losses[-1])
    or _is_far_above(losses[-1], min(losses), HELD_OUT_RISE)
  )


def _mean_over_sites(run: overview.Overview) -> list[reader.Row]:
  """Returns the mean loss by step, always over all sites.

  A site's loss is taken as constant before its first and after its last report,
  so that one that joins or leaves does not move the mean.
  """
  curves: dict[str, dict[int, float]] = {}
  for row in run.sites:
    if row[sites.LOSS] is not None:
      curves.setdefault(row['site'], {})[int(row['global_step'])] = row[
        sites.LOSS
      ]
  steps = sorted({step for x in curves.values() for step in x})
  losses = [
    np.interp(steps, sorted(x), [x[k] for k in sorted(x)])
    for x in curves.values()
  ]
  return [
    {'global_step': step, 'eval_loss': statistics.fmean(x[k] for x in losses)}
    for k, step in enumerate(steps)
  ]


def describe(run: overview.Overview, closing: reader.Row) -> str | None:
  """Returns a warning for a run whose last evaluation is `closing`, if any."""
  final = closing.get('eval_loss')
  islands = run.history.islands.values()
  rows = [x for x in [run.history.evaluations.lowest()] if x]
  if means := _mean_over_sites(run):
    rows, final = means, means[-1]['eval_loss']
  best = min(rows, key=lambda x: x['eval_loss'], default=None)
  if best and final and _is_far_above(final, best['eval_loss'], HELD_OUT_RISE):
    hint = '. --step=best selects the best saved model'
    return (
      f'the held-out loss ended at {final:.4g}, far above its best of '
      f'{best["eval_loss"]:.4g} at step {best.get("global_step")}; the run has '
      f'diverged or overfitted{hint * RunDir(run.workdir).best.exists()}'
    )
  if means:  # They begin with the initial model, so they suffice.
    return None
  if run.history.totals.first_step:  # A branch's first losses are already low.
    return None
  start = _training_loss(x.first_losses for x in islands)
  if final and _has_diverged_early(run, final):
    start = _training_loss(x.first_losses[:1] for x in islands)
  end = _training_loss(x.last_losses for x in islands)
  if start is not None and end and _is_far_above(end, start, TRAINING_RISE):
    return (
      f'the training loss ended at {end:.4g}, far above its {start:.4g} at the start;'
      ' the model may be worse than the initial one'
    )
  return None
