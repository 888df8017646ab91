"""Simulates faults at the size of `lm_1b`, on limited links.

  python -m experiments.benchmarks.simulation.recovery

It runs what recovery.jsonl lacks, and prints the table of the README.
"""

import dataclasses
import json
import math
import pathlib
import random
import statistics
from typing import NamedTuple

from diloco_jax.config.builtin import lm_1b
from diloco_jax.planner import links
from diloco_jax.runtimes.virtual.engine import kernel
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from experiments.benchmarks.simulation import large_model

ROWS = pathlib.Path(__file__).with_suffix('.jsonl')
ABSENCE_S = 60.0
PARTITION_S = 150.0
HOUR_S = 3600.0
REPLACE = 'One is replaced'
RESTART = 'One restarts from its checkpoint'
PARTITION = 'A partition of 150 s'
SYNCER = 'The syncer crashes'
HOURLY = 'Each is replaced once an hour'


class Case(NamedTuple):
  """Rates are Mbit/s of payload, and 0 is unlimited."""

  islands: int
  island_mbps: int
  syncer_mbps: int
  fault: str
  warm_up_s: float = 900.0  # Every island has a checkpoint by then.
  length_s: float = 1200.0
  seeds: int = 3


CASES = (
  Case(8, 1000, 1000, HOURLY, length_s=HOUR_S),
  Case(8, 117, 0, HOURLY, length_s=HOUR_S),
  Case(4, 117, 0, REPLACE),
  Case(4, 117, 0, RESTART),
  Case(4, 117, 0, PARTITION),
  Case(4, 200, 0, REPLACE, length_s=600.0),
  Case(8, 1000, 1000, SYNCER, length_s=300.0),
  Case(100, 1000, 25_000, HOURLY, warm_up_s=350.0, length_s=600.0, seeds=1),
)


def inject(world: World, case: Case, rng: random.Random) -> None:
  def replace(index: int) -> None:
    if world.islands[index].alive:
      world.islands[index].die()
      keeps_disk = case.fault == RESTART
      world.kernel.after(
        ABSENCE_S, lambda: world.launch(index, from_checkpoint=keeps_disk)
      )

  if case.fault == SYNCER:
    world.crash_syncer()
  elif case.fault == PARTITION:
    world.network.cut(1, 'up', 'down')
    world.kernel.after(PARTITION_S, lambda: world.network.heal(1, 'up', 'down'))
  elif case.fault == HOURLY:
    for _ in range(round(case.islands * case.length_s / HOUR_S)):
      world.kernel.after(
        rng.uniform(0, case.length_s),
        lambda: replace(rng.randrange(case.islands)),
      )
  else:
    replace(1)


def simulate(base: Scenario, case: Case, seed: int) -> dict[str, float | None]:
  """Returns the time until all islands are up to date, and the timely steps."""
  settings = dataclasses.replace(base.settings, islands=case.islands)
  network = dataclasses.replace(
    base.network,
    bandwidth=case.island_mbps * 1e6 / 32,
    syncer_bandwidth=case.syncer_mbps * 1e6 / 32,
  )
  world = World(
    dataclasses.replace(base, seed=seed, settings=settings, network=network)
  )
  rng = random.Random(seed)
  fault_at = case.warm_up_s * rng.uniform(1, 1.25)
  world.kernel.run(fault_at, math.inf)
  before = len(world.tape.lines)
  inject(world, case, rng)
  behind_s = 0
  for elapsed_s in range(5, int(case.length_s) + 1, 5):
    world.kernel.run(fault_at + elapsed_s, math.inf)
    if not large_model._is_up_to_date(world.syncer.state):
      behind_s = elapsed_s
  timely = sum(
    steps
    for line in world.tape.lines[before:]
    if line['kind'] == 'merge'
    for _, _, _, steps, *_ in line['inputs']
    if steps <= 2 * settings.period
  )
  possible = case.islands * case.length_s / base.compute.step_s
  return {
    'up_to_date_s': behind_s if behind_s < case.length_s else None,
    'timely': timely / settings.fragments / possible,
  }


def measured(base: Scenario, case: Case, seed: int) -> dict[str, float | None]:
  key = case._asdict() | {'seed': seed}
  lines = ROWS.read_text('utf-8').splitlines() if ROWS.exists() else []
  for row in map(json.loads, lines):
    if key.items() <= row.items():
      return row
  with kernel.collecting_rarely():
    row = key | simulate(base, case, seed)
  with ROWS.open('a', encoding='utf-8') as file:
    print(json.dumps(row), file=file)
  return row


def predicted(plan, case: Case) -> str:
  plan = dataclasses.replace(plan, islands=case.islands)
  rates = case.island_mbps, case.syncer_mbps or math.inf
  lines = links.Links(*(1e6 * links.TCP_OVERHEAD * x for x in rates))
  if case.fault == REPLACE:
    return f'{ABSENCE_S + links.rejoin(plan, lines).seconds:.0f} s'
  if case.fault == SYNCER:
    return f'{links.syncer_restart(plan, lines).seconds:.0f} s'
  return ''


def main() -> None:
  plan, base = large_model.plan_and_scenario(lm_1b.get_config())
  for case in CASES:
    rows = [measured(base, case, seed) for seed in range(case.seeds)]
    if case.fault == HOURLY:
      share = statistics.fmean(x['timely'] for x in rows)
      result = f'{share:.1%} of the steps are timely'
    elif any(x['up_to_date_s'] is None for x in rows):
      result = f'Behind after {case.length_s:.0f} s'
    else:
      seconds = statistics.fmean(x['up_to_date_s'] for x in rows)
      result = f'Up to date in {seconds:.0f} s'
    print(
      f'| {case.islands} | {case.island_mbps} | {case.syncer_mbps or "Unlimited"}'
      f' | {case.fault} | {result} | {predicted(plan, case)} |',
      flush=True,
    )


if __name__ == '__main__':
  main()
