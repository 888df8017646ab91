"""Finds a run whose loss ends far above its best value or its start."""

import statistics

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.analysis import reader

# The relative rise that counts. Training losses are noisier than held-out ones,
# and may come from other data.
HELD_OUT_RISE, TRAINING_RISE = 0.25, 1.0
RISE_MIN = 0.02  # Keeps losses near zero from counting.
_ROWS = 3  # Of each island, whose median is its loss at the start or the end.


def _is_far_above(loss: float, reference: float, rise: float) -> bool:
  return loss - reference > max(rise * abs(reference), RISE_MIN)


def _training_loss(run: reader.RunFolder, rows: slice) -> float | None:
  losses = [
    loss
    for own in run.islands.values()
    for loss in [x['loss'] for x in own if x.get('loss') is not None][rows]
  ]
  return statistics.median(losses) if losses else None


def describe(run: reader.RunFolder, closing: reader.Row) -> str | None:
  """Returns a warning for a run whose last evaluation is `closing`, if any."""
  final = closing.get('eval_loss')
  rows = [x for x in run.evaluator if x.get('eval_loss') is not None]
  best = min(rows, key=lambda x: x['eval_loss'], default=None)
  if best and final and _is_far_above(final, best['eval_loss'], HELD_OUT_RISE):
    hint = '. --step=best selects the best saved model'
    return (
      f'the held-out loss ended at {final:.4g}, far above its best of '
      f'{best["eval_loss"]:.4g} at step {best.get("global_step")}; the run has '
      f'diverged or overfitted{hint * RunDir(run.workdir).best.exists()}'
    )
  start = _training_loss(run, slice(_ROWS))
  ends = {
    'held-out': final,
    'training': _training_loss(run, slice(-_ROWS, None)),
  }
  for name, end in ends.items():
    if start is not None and end and _is_far_above(end, start, TRAINING_RISE):
      return (
        f'the {name} loss ended at {end:.4g}, far above the training loss of '
        f'{start:.4g} at the start; the model may be worse than the initial one'
      )
  return None
