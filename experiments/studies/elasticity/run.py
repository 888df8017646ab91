"""Measures what failures and borrowed islands cost the model, at equal tokens.

  python -m experiments.studies.elasticity.run [--seeds=1,2,3] [--arms=PATTERN]

Each run is saved when it ends, and those in results.jsonl are not repeated.
"""

import argparse
from collections.abc import Iterator, Sequence
import dataclasses
import pathlib
import random
import re
import tempfile
import time

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.runtimes.virtual import rigid_job
from experiments import in_process
from experiments import results
from experiments.studies.elasticity import growing
from experiments.studies.pretraining import check
from experiments.studies.pretraining import tune
from experiments.studies.pretraining.trials import Settings
from experiments.studies.scaling import fixed_batch

HERE = pathlib.Path(__file__).parent
ISLANDS, STEPS = 4, 1200  # A step takes one second.
OUTAGE_S, CHECKPOINT_EVERY_S = 60.0, 10.0
# The failures of a worker in 1,000 seconds of its uptime.
RATES = (0, 2, 5, 10)
GROWN = (5, 6, 8, 16)
_HORIZON_S = 40 * STEPS
_KEPT = (
  'status', 'eval_loss', 'train_s', 'goodput', 'tokens_trained', 'tokens_merged',
  'tokens_lost', 'merges',
)  # fmt: skip


@dataclasses.dataclass(frozen=True)
class Arm:
  """The conditions of a run, and its changes to the recipe."""

  rate: int = 0
  grown: int = ISLANDS
  is_data_parallel: bool = False
  changes: Settings = dataclasses.field(default_factory=dict)


_LONG = {'steps': 4 * STEPS}
_FOLLOWING = {
  'method': f'{growing.__name__}:following_outer',
  'method_overrides': growing.KEPT,
}
_ELASTIC = {
  'method': f'{growing.__name__}:elastic_muon',
  'sync.reconnect_s': 0.1,
}
_ELASTIC_STEP_S = 1.052  # It includes the exchange.
ARMS = {
  **{f'islands, rate {x}': Arm(x) for x in RATES},
  **{
    f'data parallelism, rate {x}': Arm(x, is_data_parallel=True) for x in RATES
  },
  **{f'growth to {x}': Arm(grown=x) for x in GROWN},
  # These show why growth costs quality. The first takes as long as growth to 16.
  'no growth, 750 steps': Arm(changes={'steps': 750}),
  'growth to 16, RDA': Arm(grown=16, changes={'sync.merge': 'rda'}),
  'growth to 16, following outer optimizer': Arm(grown=16, changes=_FOLLOWING),
  'elastic data parallelism': Arm(changes=_ELASTIC),
  'elastic data parallelism, growth to 16': Arm(grown=16, changes=_ELASTIC),
  'long run': Arm(changes=_LONG),
  'long run, growth to 16': Arm(grown=16, changes=_LONG),
  'long run, growth to 16, following outer optimizer': Arm(
    grown=16, changes=_LONG | _FOLLOWING
  ),
}


def crashes(rate: int, seed: int) -> Iterator[plan.Fault]:
  """Lets each worker fail independently, and return from its checkpoint."""
  for worker in range(ISLANDS if rate else 0):
    dice, at = random.Random(f'{seed}/{worker}'), 0.0
    while (at := at + dice.expovariate(rate / 1000)) < _HORIZON_S:
      yield plan.Fault(
        at, plan.CRASH_ISLAND, worker, OUTAGE_S, how='checkpoint'
      )
      at += OUTAGE_S


def _loan_s(grown: int, duration_s: float) -> tuple[float, float]:
  """Returns when the middle half of the work begins and ends."""
  return duration_s / 4, duration_s / 4 + duration_s / 2 * ISLANDS / grown


def _loan_trace(grown: int, folder: str) -> str:
  """Lock step shares its budget with borrowed islands only on a trace."""
  begin_s, end_s = _loan_s(grown, STEPS * _ELASTIC_STEP_S)
  path = pathlib.Path(folder, 'loan.csv')
  path.write_text(
    f'seconds,count\n0,{ISLANDS}\n{begin_s},{grown}\n{end_s},{ISLANDS}\n'
  )
  return str(path)


def loans(grown: int, steps: int = 0) -> Iterator[plan.Fault]:
  """Adds islands for the middle half of the work."""
  begin_s, end_s = _loan_s(grown, steps or STEPS)
  for island in range(ISLANDS, grown):
    yield plan.Fault(0.0, plan.JOIN_LATE, island, begin_s)
    yield plan.Fault(end_s, plan.LEAVE, island, how='never')


# The study simulates the job instead. These two remain for scripts of version 0.7.0.
def of_one_job(faults: Sequence[plan.Fault]) -> list[plan.Fault]:
  """Stops a job at each failure, except for those while it is already restarting."""
  kept: list[plan.Fault] = []
  for fault in sorted(faults):
    if not kept or fault.at > kept[-1].at + OUTAGE_S:
      kept.append(fault._replace(target=0))
  return kept


def duration_with_restarts(rate: int, seed: int) -> float:
  """Returns the seconds of a data-parallel job that repeats its unsaved steps."""
  resumed_at, steps_left = 0.0, float(STEPS)
  for fault in of_one_job([*crashes(rate, seed)]):
    steps = fault.at - resumed_at
    if steps >= steps_left:
      break
    steps_left -= steps - steps % CHECKPOINT_EVERY_S
    resumed_at = fault.at + OUTAGE_S
  return resumed_at + steps_left


def train(arm: Arm, seed: int) -> results.Row:
  steps = int(arm.changes.get('steps', STEPS))
  faults = [*crashes(arm.rate, seed), *loans(arm.grown, steps)]
  settings = check.recipe({'islands': ISLANDS})
  if arm.is_data_parallel:
    settings, faults = tune.best('data_parallel'), [*rigid_job.outages(faults)]
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(fixed_batch.SETUP | settings)
  config.islands, config.steps, config.seed = ISLANDS, STEPS, seed
  config.checkpoint.every_s = CHECKPOINT_EVERY_S
  if arm.grown > ISLANDS:
    config.sync.islands_max = arm.grown
  config.update_from_flattened_dict(arm.changes)
  config.metrics.tape_replay_mb = 0.0
  with tempfile.TemporaryDirectory() as folder:
    if arm.changes == _ELASTIC:
      config.chaos, faults = _loan_trace(arm.grown, folder), []
    run = diloco_jax.config.resolve(config)
    summary = in_process.run_in_virtual_time(
      diloco_jax.make_task(run),
      run,
      world_of=lambda x: dataclasses.replace(x, faults=tuple(sorted(faults))),
    ).summary
  failures = sum(
    x.kind == plan.CRASH_ISLAND and x.at < summary['train_s'] for x in faults
  )
  return {k: summary[k] for k in _KEPT} | {'failures': failures}


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('--seeds', type=results.seeds, default='1,2,3')
  parser.add_argument(
    '--arms', default='', help='a regular expression for their names'
  )
  args = parser.parse_args()
  names = [x for x in ARMS if re.search(args.arms, x)]
  if not names:
    parser.error(f'--arms matches none of: {"; ".join(ARMS)}')
  for seed in args.seeds:
    for name in names:
      key = {'arm': name, 'seed': seed, 'text': results.text()}
      if not any(key.items() <= x.items() for x in results.read(HERE)):
        began_s = time.process_time()
        row = key | train(ARMS[name], seed)
        row['cpu_s'] = round(time.process_time() - began_s)
        print(row, flush=True)
        results.keep(HERE, row, key=[*key])


if __name__ == '__main__':
  main()
