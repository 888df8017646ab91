r"""Faults: what three crashes cost, against an elastic synchronous job.

Question: how long does it take to reach a loss, with no crash and with three?

  python experiments/faults/run.py

The synchronous job (`diloco_jax/simulation/elastic.py`) stops as a whole at
each crash and makes the steps since its checkpoint again; its loss after each
step is that of data-parallel training, which no crash changes. An island that
crashes is away as long as that job stands still: both have to start a process
and to load a checkpoint. All crashes are in the first half of the steps. The
target is the highest loss that a run of the study ends with, so that all reach
it.
"""

from collections.abc import Mapping
import pathlib
import statistics
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from diloco_jax.chaos import plan
from diloco_jax.simulation import elastic
from diloco_jax.simulation.engine.compute import ComputeSettings
from experiments import study

PERIODS = (8, 24, 96)
CRASHES = (0, 3)
SYNCHRONOUS = 'synchronous'
# Seconds of virtual time; a step takes one.
JOB = elastic.ElasticSettings(all_reduce_s=0.2, checkpoint_steps=25)
CHECKPOINT_S = JOB.checkpoint_steps * (1 + JOB.all_reduce_s)  # for islands too
AWAY_S = JOB.notice_s + JOB.regroup_s
# Global steps between two evaluations: data-parallel training publishes Θ as
# often.
EVERY = 50


def crashes(count: int, steps: int) -> tuple[plan.Fault, ...]:
  """Spread over the first half of the run, each of another island."""
  return tuple(
    plan.Fault(
      steps * (k + 1) / (2 * (count + 1)), plan.CRASH_ISLAND, k, lasts=AWAY_S
    )
    for k in range(count)
  )


def arm(period: int, count: int, steps: int) -> study.Arm:
  return study.Arm(
    f'H={period}, {count} crashes',
    {
      'sync.period': period,
      'sync.fragments': min(12, period),
      'checkpoint.every_s': CHECKPOINT_S,
    },
    faults=crashes(count, steps),
    evaluate_every=EVERY,
  )


def runs(steps, seeds, rows):
  del rows
  together = study.Arm(
    SYNCHRONOUS, {'preset': 'data_parallel'}, evaluate_every=EVERY
  )
  arms = [arm(x, count, steps) for x in PERIODS for count in CRASHES]
  return [
    study.Run(x, seed, steps) for seed in seeds for x in (together, *arms)
  ]


def reached(
  row: study.Row, target: float, times: Mapping[int, float] | None = None
) -> float:
  """Virtual seconds until the loss is at the target, between evaluations by
  the straight line.

  Args:
    row: of a run.
    target: which it reaches.
    times: when steps were finished, if not as in the run.
  """
  curve = [
    (times[step] if times else at, loss)
    for step, at, loss in row['curve']
    if times is None or step in times
  ]
  before = curve[0]
  for at, loss in curve:
    if loss <= target:
      part = (before[1] - target) / max(before[1] - loss, 1e-9)
      return before[0] + min(1.0, part) * (at - before[0])
    before = at, loss
  return curve[-1][0]


def synchronous_times(count: int, steps: int) -> dict[int, float]:
  """When the synchronous job has first made each step."""
  times: dict[int, float] = {}
  for step in elastic.steps(
    ComputeSettings(), JOB, islands=4, count=steps,
    faults=crashes(count, steps),
  ):  # fmt: skip
    times.setdefault(step.number, step.at)
  return times


def target_of(rows: list[study.Row]) -> float:
  """The highest loss that any of the runs ends with."""
  return max(row['eval_loss'] for row in rows)


def seconds(
  rows: list[study.Row], name: str | int, count: int, steps: int
) -> dict[int, float]:
  """Virtual seconds to the target, by seed.

  Args:
    rows: all of these steps.
    name: SYNCHRONOUS, or a period.
    count: crashes.
    steps: of each run.
  """
  times, arm_name = None, SYNCHRONOUS
  if isinstance(name, int):
    arm_name = arm(name, count, steps).name
  else:
    times = synchronous_times(count, steps)
  return {
    row['seed']: reached(row, target_of(rows), times)
    for row in rows
    if row['arm'] == arm_name
  }


def tables(rows: list[study.Row]) -> str:
  body = []
  for steps in sorted({row['steps'] for row in rows}):
    there = [row for row in rows if row['steps'] == steps]
    for name in (SYNCHRONOUS, *PERIODS):
      calm, stormy = (seconds(there, name, x, steps) for x in CRASHES)
      more = [100 * (stormy[x] / calm[x] - 1) for x in calm if x in stormy]
      if not more:
        continue
      finals = (
        study.losses(there, SYNCHRONOUS, steps)
        if name == SYNCHRONOUS
        else study.losses(there, arm(name, count, steps).name, steps)
        for count in CRASHES
      )
      body.append(
        (
          steps,
          name if name == SYNCHRONOUS else f'H={name}',
          f'{target_of(there):.3f}',
          *(study.spread(list(x.values()), '.0f') for x in (calm, stormy)),
          study.spread(more, '+.0f', '%'),
          *(study.spread(list(x.values())) for x in finals),
        )
      )
  return study.table(
    ('steps', 'run', 'target loss', 'time to target without crashes, s',
     f'with {CRASHES[-1]} crashes, s', 'increase',
     'final loss without crashes', 'final loss with crashes'),
    body,
  )  # fmt: skip


def curves(rows: list[study.Row]) -> dict[str, dict[str, list[float]]]:
  steps = statistics.mode(row['steps'] for row in rows)
  there = [row for row in rows if row['steps'] == steps]
  return {
    f'{count} crashes': {
      str(x) if x == SYNCHRONOUS else f'H={x}': list(
        seconds(there, x, count, steps).values()
      )
      for x in (SYNCHRONOUS, *PERIODS)
    }
    for count in CRASHES
  }


STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=runs,
  tables=tables,
  smoke=(arm(24, 1, study.SMOKE_STEPS),),
  curves=curves,
  label='virtual time to the target loss, s',
)

if __name__ == '__main__':
  study.main(STUDY, __doc__)
