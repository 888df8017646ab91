r"""Real runs on two cores, predicted from their schedule of faults.

Question: does the model say what real runs under faults did?

  python experiments/studies/fleet/measured/run.py [--out=FILE]

The rows beside this file come from experiments/chaos. Each run is predicted from what was known before it: its
configuration, its plan of faults, and the restart times of the other runs of
its kind. Nothing of the run itself is used.
"""

from collections.abc import Iterator, Sequence
import importlib.util
import json
import pathlib
import statistics
import sys

import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[4]))

from diloco_jax.chaos import plan
from diloco_jax.simulation.fleet import model
from diloco_jax.simulation.fleet import plots
from diloco_jax.simulation.fleet import settings
from diloco_jax.simulation.fleet import timelines
from experiments import study
from experiments.studies.fleet import studies

CHAOS = pathlib.Path(__file__).resolve().parents[3] / 'chaos'
STEP_S = 0.25  # the floor that these runs have
ROUND_STEPS = 2  # H / P = 24 / 12
GOODPUT_WITHIN, MERGE_WITHIN = 3.0, 20.0  # points, percent
# Name -> islands, plan, seconds that the run was to take, file of raw rows.
KINDS = {
  'storm': (6, 'storm.py', 575.0, 'storms.jsonl'),
  'twenty kills': (4, 'kill_plan.py', 510.0, 'kills.jsonl'),
}


def lines(name: str) -> list[dict]:
  text = pathlib.Path(__file__).with_name(name).read_text('utf-8')
  return [json.loads(x) for x in text.splitlines()]


def runs_of(kind: str) -> list[dict]:
  """Raw rows of the runs that have the plan of this kind."""
  found = lines(KINDS[kind][-1])
  if kind == 'storm':
    return [x for x in found if x['arm'] == 'storm']
  return [x for x in found if x['kills'] > 1]


def measured(run: dict) -> tuple[float, float]:
  """Median seconds until an island was back, and until a merge with its work."""
  if 'back_s' in run:
    return run['back_s']['median'], run['first_merge_s']['median']
  deaths = [
    x for x in run['faults']
    if x['kind'] == 'death' and x['target'].startswith('island_') and x['back_s']
  ]  # fmt: skip
  return tuple(  # type: ignore[return-value]
    statistics.median(x[name] for x in deaths)
    for name in ('back_s', 'first_merge_s')
  )


def faults(kind: str, seed: int) -> tuple[plan.Fault, ...]:
  """The plan of a run."""
  islands, name, _, _ = KINDS[kind]
  spec = importlib.util.spec_from_file_location('plan_file', CHAOS / name)
  module = importlib.util.module_from_spec(spec)
  spec.loader.exec_module(module)
  return module.get_plan(islands, seed).faults


def outages(
  faults_: Sequence[plan.Fault], island: int, restart_s: float
) -> Iterator[tuple[float, float]]:
  """(moment, seconds without work) of one island. Other faults cost none."""
  for fault in faults_:
    if fault.target != island:
      continue
    if fault.kind in (plan.CRASH_ISLAND, plan.LEAVE):
      yield fault.at, restart_s
    elif fault.kind == plan.PAUSE:
      yield fault.at, fault.lasts
    elif fault.kind == plan.STRAGGLER:
      yield fault.at, fault.lasts * (1 - 1 / fault.count)


def predicted(kind: str, seed: int, restart_s: float) -> float:
  """Goodput."""
  islands, _, horizon_s, _ = KINDS[kind]
  struck = faults(kind, seed)
  there = []
  for island in range(islands):
    found = sorted(outages(struck, island, restart_s))
    moments, lasts = np.array(found, float).reshape(-1, 2).T
    there.append(timelines.restarting(moments, lasts, horizon_s, STEP_S))
  return model.outcome(
    settings.Fleet(chips=islands, islands=islands),
    settings.Job(step_s=STEP_S),
    settings.PAPERS[settings.DECOUPLED],
    settings.ANY_LINK,
    tuple(there),
    horizon_s,
  ).goodput


def rows() -> list[studies.Row]:
  found = []
  for kind in KINDS:
    runs = runs_of(kind)
    for number, run in enumerate(runs):
      others = [measured(x)[0] for x in runs if x is not run]
      restart_s = statistics.mean(others)
      # Half a round until the next begins, and a grace window of one step.
      merge_s = restart_s + ROUND_STEPS * STEP_S / 2 + STEP_S
      found.append(
        {
          'run': kind, 'number': number, 'seed': run['seed'],
          'restart_s': round(restart_s, 3),
          'goodput': round(predicted(kind, run['seed'], restart_s), 4),
          'measured_goodput': round(run['goodput'], 4),
          'first_merge_s': round(merge_s, 3),
          'measured_first_merge_s': round(measured(run)[1], 3),
        }
      )  # fmt: skip
  return found


def tables(found: list[studies.Row]) -> str:
  body = []
  for row in found:
    points = 100 * (row['goodput'] - row['measured_goodput'])
    later = 100 * (row['first_merge_s'] / row['measured_first_merge_s'] - 1)
    body.append(
      (
        row['run'], row['number'], row['seed'],
        f'{100 * row["goodput"]:.1f}', f'{100 * row["measured_goodput"]:.1f}',
        f'{points:+.1f}' + ('' if abs(points) <= GOODPUT_WITHIN else ' (!)'),
        f'{row["first_merge_s"]:.2f}', f'{row["measured_first_merge_s"]:.2f}',
        f'{later:+.0f}%' + ('' if abs(later) <= MERGE_WITHIN else ' (!)'),
      )
    )  # fmt: skip
  return study.table(
    ('run', 'number', 'seed', 'predicted goodput, %', 'measured goodput, %',
     'error, points', 'predicted time to merge, s', 'measured time to merge, s',
     'relative error'),
    body,
  )  # fmt: skip


def draw(path: pathlib.Path, found: list[studies.Row]) -> None:
  """Predicted against measured goodput."""
  with plots.picture(path) as axes:
    for kind in KINDS:
      there = [x for x in found if x['run'] == kind]
      axes.plot(
        [100 * x['measured_goodput'] for x in there],
        [100 * x['goodput'] for x in there], 'o', label=kind,
      )  # fmt: skip
    ends = np.array([90.0, 98.0])
    axes.plot(ends, ends, color='gray', linewidth=1)
    for by in (-GOODPUT_WITHIN, GOODPUT_WITHIN):
      axes.plot(ends, ends + by, color='gray', linewidth=1, linestyle=':')
    axes.set(xlabel='measured goodput, %', ylabel='predicted, %')
    axes.legend()
    axes.grid(alpha=0.3)


STUDY = studies.Study(pathlib.Path(__file__).parent, rows, tables, draw)

if __name__ == '__main__':
  studies.main(STUDY, __doc__)
