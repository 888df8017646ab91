"""The one rule that decides whether a held-out loss is worse than a reference.

Two equally good runs of a noisy program often differ by more than 10%, so a single
pair of runs can pass a comparison but never fail it.
"""

import math
import statistics

from tests.generated import tasks

TOLERANCE = 1.1
THRESHOLD = 1.14  # On a logarithmic scale, it is halfway to 1.3.
STANDARD_ERRORS = 4
SIGNIFICANCE = 2  # A failure is this many standard errors above a ratio of 1.
# A mean hides a fault that ruins a few runs, because it also widens the error.
RUINED = 30  # The ratio of the losses of such a run.
RUINED_MIN = 2  # This many such runs fail a program, unless it is noisy.
NOISY = 3  # It is noisy if any reference is this many times its loss.
DATA_SEEDS = range(2000, 2064)  # Programs have lower ones.
LOOKS = (8, 16, 32, 64)
# Rounding decides how far beyond this a diverged run ends.
DIVERGED = 10 * tasks.UNTRAINED_LOSS


def of(result, name):
  """Returns a stage's loss. A stage that has not finished counts as diverged."""
  loss = result.get(name, DIVERGED)
  return loss if loss < DIVERGED else DIVERGED


def excess(measure):
  """Returns a sentence if a loss is worse than its reference, and otherwise ''.

  Args:
    measure: Returns the loss and the reference on a seed of the data. The seed None
      stands for the program's own data.
  """
  loss, reference = measure(None)
  if loss <= TOLERANCE * reference:
    return ''
  ratios = []
  for count in LOOKS:
    pairs = map(measure, DATA_SEEDS[len(ratios) : count])
    ratios += [math.log(x / y) for x, y in pairs]
    mean = statistics.fmean(ratios)
    error = statistics.stdev(ratios) / math.sqrt(count)
    if abs(mean - math.log(THRESHOLD)) >= STANDARD_ERRORS * error:
      break
  text = (
    f'{loss:.4g} against {reference:.4g}, and {math.exp(mean):.3f} times the'
    f' reference over {count} seeds of the data, with a standard error of {error:.1%}'
  )
  if mean > max(math.log(THRESHOLD), SIGNIFICANCE * error):
    return text
  ruined = sum(x > math.log(RUINED) for x in ratios)
  if ruined >= RUINED_MIN and min(ratios) > -math.log(NOISY):
    return f'{text}, and over {RUINED} times the reference on {ruined} seeds'
  print('A higher loss was noise:', text)
  return ''
