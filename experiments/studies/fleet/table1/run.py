r"""Goodput and uptime of jobs on 150,000 to 2.4 million chips.

Question: does the model give the published table, from the rows of one island?

  python experiments/studies/fleet/table1/run.py [--out=FILE]

Three constants are fitted: one on the row without elasticity, two on the
elastic one, by least squares of the closed form. The rest is simulated.
"""

from collections.abc import Iterator, Sequence
import dataclasses
import math
import pathlib
import sys

import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[4]))

from diloco_jax.planner.fleet import model
from diloco_jax.planner.fleet import plots
from diloco_jax.planner.fleet import settings
from experiments import study
from experiments.studies.fleet import studies

CHIPS = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
COUNTS = (2, 4, 8, 16)
SEEDS = (0, 1, 2)
DAYS = 5
# Percent, arXiv 2604.21428, table 1: (method, islands) -> for CHIPS.
PUBLISHED = {
  (settings.DATA_PARALLEL, 1): (72, 57, 38, 27, 18),
  (settings.ELASTIC, 1): (88, 80, 69, 58, 40),
  (settings.DECOUPLED, 2): (94, 88, 80, 70, 54),
  (settings.DECOUPLED, 4): (96, 93, 89, 82, 73),
  (settings.DECOUPLED, 8): (98, 96, 94, 88, 80),
  (settings.DECOUPLED, 16): (99, 98, 96, 93, 86),
}
JOB = settings.Job()
NAMED_OVER = 2  # points
_COST = (
  'The published row implies 82 s per interruption at the smallest size and '
  '60 s at the largest. The model uses one constant.'
)
_RULE = (
  'The published table departs from its own rule that M islands match one '
  'island with M times fewer chips. The rule gives'
)
# (method, islands, chips) -> why the model is off.
REASONS = {
  (settings.DATA_PARALLEL, 1, 600_000): _COST,
  (settings.DATA_PARALLEL, 1, 1_200_000): _COST,
  (settings.DATA_PARALLEL, 1, 2_400_000): _COST,
  (settings.DECOUPLED, 2, 2_400_000): f'{_RULE} 58%, not 54%.',
  (settings.DECOUPLED, 4, 2_400_000): f'{_RULE} 69%, not 73%.',
}


def expected_goodput(
  fleet: settings.Fleet, chips: float, is_elastic: bool, keep_s: float
) -> float:
  """The goodput of one island, in closed form.

  (1 - v) u / (T + c) with T = chip_mtbi_s / chips, the work kept between two
  interruptions u = k / (exp(k/T) - 1), k = keep_s, and the pauses for each
  interruption c: restart_s, or reconfigure_s / (1 - exp(-rejoin_within_s/T)/2)
  since a pause to take slices back is spared where an interruption comes
  first. v, the share of slices that are away, is small: so it is for islands
  of many slices only.
  """
  mtbi_s = fleet.chip_mtbi_s / chips
  kept_s = keep_s / math.expm1(min(700.0, keep_s / mtbi_s))
  if not is_elastic:
    return kept_s / (mtbi_s + fleet.restart_s)
  spared = 1 - math.exp(-fleet.rejoin_within_s / mtbi_s) / 2
  away = fleet.away_s * fleet.slice_chips / fleet.chip_mtbi_s
  pause_s = fleet.reconfigure_s / spared
  return (1 - away) * kept_s / (mtbi_s + pause_s)


def errors(fleet: settings.Fleet, method: str) -> float:
  """Sum of squares of a row of one island, by the closed form."""
  row = PUBLISHED[method, 1]
  found = [
    100 * expected_goodput(
      fleet, chips, method == settings.ELASTIC, JOB.step_s
    )
    for chips in CHIPS
  ]  # fmt: skip
  return sum((a - b) ** 2 for a, b in zip(found, row, strict=True))


def fitted() -> settings.Fleet:
  """The fleet with the constants that fit the rows of one island best."""
  fleet = settings.Fleet()
  restarts = [
    dataclasses.replace(fleet, restart_s=float(x))
    for x in np.arange(40, 120, 0.5)
  ]
  fleet = min(restarts, key=lambda x: errors(x, settings.DATA_PARALLEL))
  pauses = [
    dataclasses.replace(fleet, reconfigure_s=float(x), rejoin_within_s=float(y))
    for x in np.arange(5, 40, 0.5)
    for y in np.arange(0, 300, 5)
  ]
  return min(pauses, key=lambda x: errors(x, settings.ELASTIC))


def cells() -> Iterator[tuple[str, int]]:
  """(method, islands) of every row."""
  for name in settings.METHODS:
    for islands in (1,) if name in settings.TOGETHER else COUNTS:
      yield name, islands


def rows() -> list[studies.Row]:
  """The grid."""
  fleet = fitted()
  found = []
  for name, islands in cells():
    for chips in CHIPS:
      for seed in SEEDS:
        outcome = model.simulate(
          dataclasses.replace(fleet, chips=chips, islands=islands),
          JOB, settings.PAPERS[name], horizon_s=DAYS * 86400, seed=seed,
        )  # fmt: skip
        found.append(
          {
            'method': name, 'islands': islands, 'chips': chips,
            'goodput': round(outcome.goodput, 4),
            'uptime': round(outcome.uptime, 5), 'seed': seed,
          }
        )  # fmt: skip
  return found


def of_cell(
  found: list[studies.Row], name: str, islands: int, chips: int, column: str
) -> list[float]:
  """Percent, by seed."""
  return [
    100 * row[column]
    for row in found
    if (row['method'], row['islands'], row['chips']) == (name, islands, chips)
  ]


def misses(found: list[studies.Row]) -> Iterator[tuple[str, int, int, float]]:
  """(method, islands, chips, ours - published) of every published cell."""
  for (name, islands), published in PUBLISHED.items():
    for chips, wanted in zip(CHIPS, published, strict=True):
      got = of_cell(found, name, islands, chips, 'goodput')
      yield name, islands, chips, float(np.mean(got)) - wanted


def _grid(found: list[studies.Row], column: str, form: str) -> str:
  body = []
  for name, islands in cells():
    line: list[object] = [name, islands]
    published: Sequence[object] = PUBLISHED.get((name, islands), ('',) * 5)
    for chips, wanted in zip(CHIPS, published, strict=True):
      text = study.spread(of_cell(found, name, islands, chips, column), form)
      line.append(text if column != 'goodput' else f'{text} / {wanted or "–"}')
    body.append(line)
  return study.table(('method', 'islands', *(f'{x:,}' for x in CHIPS)), body)


def tables(found: list[studies.Row]) -> str:
  """Both grids and the errors."""
  fleet = fitted()
  off = list(misses(found))
  told = [abs(x[-1]) for x in off]
  predicted = [abs(x[-1]) for x in off if x[0] == settings.DECOUPLED]
  wrong = [
    (name, islands, f'{chips:,}', f'{by:+.1f}', REASONS.get(
      (name, islands, chips), 'unexplained'))
    for name, islands, chips, by in off
    if abs(by) > NAMED_OVER
  ]  # fmt: skip
  return '\n\n'.join(
    (
      (
        f'The fitted outage without elasticity is {fleet.restart_s:g} s. '
        f'An elastic job pauses for {fleet.reconfigure_s:g} s, and recovered '
        f'slices wait up to {fleet.rejoin_within_s:g} s to rejoin.'
      ),
      'Goodput in percent by number of chips (model / published):',
      _grid(found, 'goodput', '.1f'),
      (
        f'Over all {len(told)} published cells, the mean absolute error is '
        f'{np.mean(told):.2f} percentage points and the largest is '
        f'{max(told):.1f}. Over the {len(predicted)} predicted cells, they are '
        f'{np.mean(predicted):.2f} and {max(predicted):.1f}. These cells '
        f'differ by more than {NAMED_OVER} points:'
      ),
      study.table(('method', 'islands', 'chips', 'error', 'reason'), wrong),
      'Uptime, the percentage of time in which at least one island is training:',
      _grid(found, 'uptime', '.2f'),
    )
  )


def draw(path: pathlib.Path, found: list[studies.Row]) -> None:
  """Ours as lines, the published cells as crosses."""
  with plots.picture(path, 4.2) as axes:
    for (name, islands), published in PUBLISHED.items():
      ours = [
        np.mean(of_cell(found, name, islands, chips, 'goodput'))
        for chips in CHIPS
      ]
      (line,) = axes.plot(CHIPS, ours, label=f'{name}, {islands}')
      axes.plot(CHIPS, published, 'x', color=line.get_color())
    axes.set_xscale('log', base=2)
    axes.set_xticks(CHIPS, [f'{x:,}' for x in CHIPS])
    axes.set(
      xlabel='chips', ylabel='goodput, %; crosses: published', ylim=(0, 100)
    )
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)


STUDY = studies.Study(pathlib.Path(__file__).parent, rows, tables, draw)

if __name__ == '__main__':
  studies.main(STUDY, __doc__)
