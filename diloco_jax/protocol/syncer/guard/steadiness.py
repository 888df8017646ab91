"""Judges the larger updates of a lone island whose training loss is unknown.

Momentum can repeat a corrupt gradient after a reset, but the repeats then shrink. A
healthy island takes the same path after each reset, so its repeats keep their size.
The island is therefore reset again and again for a *window* of steps, and a line is
fitted to the logarithms of its first updates after those resets:

- If the line changes by less than a factor of two, the island is *steady*.
- If it falls by more, the island serves a whole quarantine before the next window.
- If it rises by more, as while momentum builds up, the next window begins at once.

The state is `Evidence.sizes` and `is_steady`.
"""

from collections.abc import Sequence
import math
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.guard import deviation
from diloco_jax.protocol.syncer.records.guard import Size
from diloco_jax.protocol.syncer.turn import Turn

WINDOW_PERIODS = 4
WINDOW_STEPS_MIN = 100  # A momentum of 0.99 falls to 0.37 in these steps.
_CHANGE_MAX = math.log(2)


def is_still_large(turn: Turn, c: m.Contribution, norm: float) -> bool:
  """Returns whether a repeat is far above the usual updates, even if no outlier.

  Momentum would add up the tail of a corrupt gradient over many such updates.
  """
  evidence = turn.islands[c.island].evidence
  accepted = turn.fragments[c.fragment].norms
  if c.fragment not in evidence.untried or evidence.is_steady or not accepted:
    return False
  per_step = statistics.median(x / steps for x, steps in accepted)
  # Momentum swings back and forth, so a long update would understate its speed.
  steps = min(c.c_steps, statistics.median(x for _, x in accepted))
  return norm > deviation.NORM_FACTOR * per_step * steps > 0


def judge(turn: Turn, c: m.Contribution, norm: float) -> bool | None:
  """Records a rejected update, and returns whether its island is steady, if known."""
  evidence = turn.islands[c.island].evidence
  is_repeat = c.fragment in evidence.untried
  if evidence.is_steady:  # One window serves all fragments.
    return True if is_repeat else None
  sizes = dict(evidence.sizes)
  if is_repeat and evidence.rejections[c.fragment] == 1:
    size = Size(c.step, math.log(norm / c.c_steps))
    sizes[c.fragment] = (*sizes.get(c.fragment, ()), size)
  changes = [_change(x) for x in sizes.values() if _is_complete(turn, x)]
  is_steady = bool(changes) and max(map(abs, changes)) < _CHANGE_MAX
  turn.update_island(c.island, 'evidence', sizes=sizes, is_steady=is_steady)
  if is_steady:
    return True
  return False if changes and min(changes) <= -_CHANGE_MAX else None


def on_reset(turn: Turn, island: s.Island) -> None:
  """Begins another window if the last one is complete."""
  evidence = island.evidence
  is_complete = any(_is_complete(turn, x) for x in evidence.sizes.values())
  if is_complete or evidence.is_steady:
    turn.update_island(island.id, 'evidence', sizes={}, is_steady=False)


def _is_complete(turn: Turn, sizes: Sequence[Size]) -> bool:
  window = max(WINDOW_STEPS_MIN, WINDOW_PERIODS * turn.settings.period)
  has_line = len(sizes) > 2 and sizes[1].step < sizes[-1].step
  return has_line and sizes[-1].step - sizes[0].step >= window


def _change(sizes: Sequence[Size]) -> float:
  """Returns the rise of the fitted line over a complete window."""
  fitted = sizes[1:]  # The first update may cover a whole quarantine.
  line = statistics.linear_regression(
    [x.step for x in fitted], [x.log_norm for x in fitted]
  )
  return line.slope * (sizes[-1].step - sizes[0].step)
