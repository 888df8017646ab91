r"""What is said of the method, put to the model.

Question: which popular claims hold, and under what assumptions?

  python experiments/studies/fleet/claims/run.py [--out=FILE]
"""

from collections.abc import Iterator
import dataclasses
import pathlib
import statistics
import sys

import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[4]))

from diloco_jax.planner.fleet import model
from diloco_jax.planner.fleet import plots
from diloco_jax.planner.fleet import settings
from diloco_jax.planner.fleet import timelines
from diloco_jax.planner.fleet import utilisation
from experiments import study
from experiments.studies.fleet import studies

SEEDS = (0, 1, 2)
DAY_S = 86400.0
# A pod of 128 devices in eight islands: an interruption stops an island for
# ten minutes.
POD = settings.Fleet(chips=128, islands=8, slice_chips=16, restart_s=600.0)
BIG = settings.Fleet()  # 1.2 million chips in eight islands
NODES = settings.Fleet(
  chips=100, islands=100, slice_chips=1, restart_s=600.0
)  # fmt: skip
# BERT-large on some accelerators at each of four places.
BERT = settings.Job(parameters=3.35e8, layers=24, step_s=0.5)
FAR_S = 0.05  # one way
STEPS = 10_000


def runs(
  fleet: settings.Fleet, name: str, horizon_s: float, link=settings.ANY_LINK
) -> Iterator[tuple[int, model.Outcome]]:
  for seed in SEEDS:
    yield seed, model.simulate(
      fleet, settings.Job(), settings.PAPERS[name], link,
      horizon_s=horizon_s, seed=seed,
    )  # fmt: skip


def interruptions() -> Iterator[studies.Row]:
  """Stops of the whole job in a year."""
  for name in settings.METHODS:
    for seed, outcome in runs(POD, name, 365 * DAY_S):
      yield row('interruptions', '', name, seed, outcome.standstills)


def far_links() -> Iterator[studies.Row]:
  """Time of a step ÷ computing alone."""
  for gbit_s in (1.0, 10.0, 100.0, 0.0):
    link = settings.Link(gbit_s, FAR_S)
    case = f'{gbit_s:g} Gbit/s' if gbit_s else 'any bandwidth'
    for name in (settings.DATA_PARALLEL, settings.DILOCO, settings.STREAMING):
      share = utilisation.utilisation(BERT, settings.PAPERS[name], link)
      yield row('far links', case, name, '', 1 / share)
    method = settings.PAPERS[settings.DECOUPLED]
    period = model.possible_period(BERT, method, link)
    yield row('far links', case, settings.DECOUPLED, '', 1.0)
    yield row('far links', case, 'its period H', '', period)


def overhead() -> Iterator[studies.Row]:
  """Time ÷ that of a run that nothing interrupts."""
  fleets = {'128 devices': POD} | {
    f'{x:,} chips': dataclasses.replace(BIG, chips=x)
    for x in (150_000, 600_000, 1_200_000, 2_400_000)
  }
  for case, fleet in fleets.items():
    days = 365 if fleet is POD else 10
    for name in (settings.ELASTIC, settings.DECOUPLED):
      for seed, outcome in runs(fleet, name, days * DAY_S):
        yield row('overhead', case, name, seed, 1 / outcome.goodput)


def halts() -> Iterator[studies.Row]:
  """Stops of the whole job in 10,000 steps of a second."""
  for name in settings.METHODS:
    for seed, outcome in runs(BIG, name, float(STEPS)):
      yield row('10,000 steps', '', name, seed, outcome.standstills)


def nodes() -> Iterator[studies.Row]:
  """One of 100 nodes is away for ten minutes of a day."""
  one = timelines.restarting(
    np.array([DAY_S / 2]), np.array([NODES.restart_s]), DAY_S, 1.0
  )
  none = np.array([])
  rest = timelines.restarting(none, none, DAY_S, 1.0)
  for name in (settings.STREAMING, settings.DECOUPLED):
    outcome = model.outcome(
      NODES, settings.Job(), settings.PAPERS[name], settings.ANY_LINK,
      (one, *(rest,) * (NODES.islands - 1)), DAY_S,
    )  # fmt: skip
    moments, count = model.working(outcome.timelines, DAY_S)
    at = np.searchsorted(moments, DAY_S / 2 + NODES.restart_s / 2) - 1
    yield row('99 of 100', 'nodes that work', name, '', count[at])
    yield row('99 of 100', 'goodput of the day', name, '', outcome.goodput)


def cut_off() -> Iterator[studies.Row]:
  """Goodput of a day in which one of eight regions is cut off for an hour."""
  calm = dataclasses.replace(BIG, chip_mtbi_s=1e18)
  link = settings.Link(cut_s=3600.0)
  for name in settings.METHODS:
    outcome = model.simulate(
      calm, settings.Job(), settings.PAPERS[name], link, horizon_s=DAY_S
    )
    yield row('cut off', '', name, '', outcome.goodput)


def row(claim: str, case: str, name: str, seed: object, value: float) -> dict:
  return {
    'claim': claim, 'case': case, 'method': name, 'seed': seed,
    'value': round(float(value), 5),
  }  # fmt: skip


def rows() -> list[studies.Row]:
  return [
    x
    for part in (interruptions, far_links, overhead, halts, nodes, cut_off)
    for x in part()
  ]


def table(found: list[studies.Row], claim: str, form: str) -> str:
  """A row for each case, a column for each method."""
  there = [x for x in found if x['claim'] == claim]
  names = list(dict.fromkeys(x['method'] for x in there))
  body = []
  for case in dict.fromkeys(x['case'] for x in there):
    line = [case]
    for name in names:
      values = [
        x['value'] for x in there if (x['case'], x['method']) == (case, name)
      ]
      line.append(study.spread(values, form) if values else '–')
    body.append(line)
  return study.table(('', *names), body)


def mean(found: list[studies.Row], claim: str, case: str, name: str) -> float:
  return statistics.mean(
    x['value'] for x in found
    if (x['claim'], x['case'], x['method']) == (claim, case, name)
  )  # fmt: skip


def verdicts(found: list[studies.Row]) -> list[tuple[str, str, str]]:
  """(claim, what was found, whether it holds)."""
  together, ours = settings.DATA_PARALLEL, settings.DECOUPLED

  def holds(truth: bool) -> str:
    return 'yes' if truth else 'no'

  stops = {
    name: mean(found, 'interruptions', '', name) for name in settings.METHODS
  }
  slow = {
    x['case']: x['value'] for x in found
    if (x['claim'], x['method']) == ('far links', together)
  }  # fmt: skip
  saved = {case: 100 * (1 - 1 / value) for case, value in slow.items()}
  more = {
    x: 100 * (mean(found, 'overhead', x, ours) - 1)
    for x in dict.fromkeys(x['case'] for x in found if x['claim'] == 'overhead')
  }
  halted = {x: mean(found, '10,000 steps', '', x) for x in (together, ours)}
  work = mean(found, '99 of 100', 'nodes that work', ours)
  lock_step = mean(found, '99 of 100', 'nodes that work', settings.STREAMING)
  return [
    (
      (
        'On 128 devices, the job has at least 50% fewer interruptions than '
        'with synchronous all-reduce.'
      ),
      (
        f'{stops[ours]:.0f} interruptions per year instead of '
        f'{stops[together]:.0f} ({stops[settings.DILOCO]:.0f} with lock-step '
        'islands)'
      ),
      holds(stops[ours] <= stops[together] / 2),
    ),
    (
      (
        'On high-latency links, BERT-large trains in at least 20% less time '
        'than with all-reduce.'
      ),
      ', '.join(f'{x:.0f}% less at {case}' for case, x in saved.items()),
      ', '.join(f'{case}: {holds(x >= 20)}' for case, x in saved.items()),
    ),
    (
      'The overhead over a fault-free synchronous run is 5% to 10%.',
      ', '.join(f'{case}: {x:.2g}%' for case, x in more.items()),
      ', '.join(
        f'{case}: {"lower" if x < 5 else "higher" if x > 10 else "yes"}'
        for case, x in more.items()
      ),
    ),
    (
      f'A job on 1.2 million chips runs {STEPS:,} steps without a halt.',
      f'{halted[ours]:.0f} halts; a synchronous job has {halted[together]:.0f}',
      holds(halted[ours] == 0),
    ),
    (
      'When one of 100 nodes fails, the other 99 keep training.',
      f'{work:.0f} keep training ({lock_step:.0f} with lock-step islands)',
      holds(work == 99),
    ),
  ]


def tables(found: list[studies.Row]) -> str:
  """The verdicts, then what they are made of."""
  return '\n\n'.join(
    (
      study.table(('claim', 'result', 'holds'), verdicts(found)),
      'Interruptions of the whole job per year on 128 devices:',
      table(found, 'interruptions', '.0f'),
      'Step time relative to compute time for BERT-large at four sites:',
      table(found, 'far links', '.2f'),
      'Training time relative to a fault-free run:',
      table(found, 'overhead', '.3f'),
      f'Halts of the whole job in {STEPS:,} steps on 1.2 million chips:',
      table(found, '10,000 steps', '.0f'),
      'One of 100 nodes is down for ten minutes of a day:',
      table(found, '99 of 100', '.5f'),
      'Goodput over a day when one of eight regions is partitioned for an hour:',
      table(found, 'cut off', '.4f'),
    )
  )


def draw(path: pathlib.Path, found: list[studies.Row]) -> None:
  """When islands work in the first hour of the 10,000 steps, seed 0."""
  del found
  there = {
    name: next(runs(BIG, name, float(STEPS)))[1].timelines
    for name in (settings.DATA_PARALLEL, settings.ELASTIC, settings.DECOUPLED)
  }
  plots.islands(path, there, 3600.0)


STUDY = studies.Study(pathlib.Path(__file__).parent, rows, tables, draw)

if __name__ == '__main__':
  studies.main(STUDY, __doc__)
