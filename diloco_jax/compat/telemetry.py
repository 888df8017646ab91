"""The goodput helpers and page fragments of version 0.1.0."""

import collections
from collections.abc import Iterable, Sequence
import math
import re
from typing import NamedTuple

from diloco_jax import run_dir
from diloco_jax.compat import whole_logs
from diloco_jax.status import page
from diloco_jax.telemetry.analysis import totals

BIN = 2e-4


def train_s(finished_s: Sequence[float], step_s: float) -> float:
  """Returns the training time from the ascending end times of all steps."""
  return float(finished_s[-1] - finished_s[0]) + step_s


def goodput(
  steps: int, islands: int, train_s: float, step_s: float
) -> float | None:
  """Returns the old estimate, which can exceed 1 for unequal islands."""
  possible = islands * train_s / step_s if step_s > 0 else 0.0
  return steps / possible if possible > 0 else None


class Median:
  """The median of positive values, to a relative precision of `BIN`."""

  def __init__(self) -> None:
    self._counts: collections.Counter[int] = collections.Counter()

  def add(self, value: float, times: int) -> None:
    self._counts[round(math.log(value) / BIN)] += times

  @property
  def value(self) -> float | None:
    seen, total = 0, self._counts.total()
    for key in sorted(self._counts):
      seen += self._counts[key]
      if 2 * seen >= total:
        return math.exp(key * BIN)
    return None


class Figures(totals.Totals):
  """The totals of a run together with its step time and goodput."""

  def values(self, islands: int = 0, floor_s: float = 0.0) -> totals.Row:
    del islands, floor_s  # The logs provide both.
    return super().values() | self.timing.totals()._asdict()


class Participation(NamedTuple):
  """The mean number of islands in a run's rounds and merges."""

  live: float | None
  participating: float | None
  committed: float | None


def participation(tape: Iterable[totals.Row]) -> Participation:
  summed = totals.Totals()
  for line in tape:
    summed.on_tape(line)
  return Participation(*list(summed.rounds().values())[:3])


_BODY = page.DOCUMENT.decode().partition('<body>')[2].partition('<script>')[0]
_CHART_RULES = re.findall(r'(?m)^(?:svg|\.key|\.legend span).*\n', page.STYLE)

NAMES: dict[str, dict[str, object]] = {
  'status.board': {
    'REASONS': {
      'joined': lambda x: f'joined ({x.get("entry")})',
      'readmitted': lambda x: 'is back',
      'lapsed': lambda x: f'lapsed: no progress for {x.get("silent_s")} s',
      'left': lambda x: f'left: {x.get("reason")}',
      'quarantined': lambda x: 'quarantined after repeated refusals',
      'refused': lambda x: f'refused: {x.get("reason")}',
    },
    'SYNCER': run_dir.SYNCER,
    'TENSORBOARD': str(run_dir.RunDir().tensorboard_of('')),
  },
  'status.figures': {'BIN': BIN, 'Figures': Figures, 'Median': Median},
  'status.page': {'BODY': _BODY},
  'telemetry.accounting': {
    **whole_logs.ACCOUNTING,
    'goodput': goodput,
    'train_s': train_s,
  },
  'telemetry.analysis.accounting': {
    **whole_logs.ACCOUNTING,
    'Participation': Participation,
    'participation': participation,
  },
  'telemetry.analysis.sites': {'read': whole_logs.read},
  'telemetry.analysis.summary': {
    'inner_steps': lambda run: (
      totals.of(run).work()['inner_steps_total'] or None
    )
  },
  'telemetry.svg': {'STYLE': ''.join(_CHART_RULES)},
}
