"""Simulates a rejoin, a restart and the final merges of `lm_12b` on a slow link.

  python experiments/benchmarks/simulation/large_model.py

Fragment sizes, payload sizes, the step time and the slowest possible link come
from the plan. The times of host work are assumptions.
"""

import dataclasses
import functools
import pathlib
import sys
from typing import NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3]))

from diloco_jax import config as config_lib
from diloco_jax.chaos import plan as faults
from diloco_jax.config.builtin import lm_12b
from diloco_jax.planner import estimate
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runs import assembly
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.disk import DiskSettings
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation.checks import catching_up
from diloco_jax.simulation.checks.suite import Checkers
from diloco_jax.training import topologies

HOST_PARAMS_PER_S = 2.5e8  # Encoding, decoding or merging one fragment.
DISK_BYTES_PER_S = 5e8
FAULT_PERIODS = 2.5  # From the start of training to the fault.
OUTAGE_S = 60.0
LIMIT_S = 4 * 3600.0
# The fault of each case, the length of its run in periods, and its `sync.stop`.
CASES = {
  'Rejoin': (faults.CRASH_ISLAND, 16, 'steps'),
  'Syncer restart': (faults.CRASH_SYNCER, 20, 'steps'),
  'Final merges': ('', 2, 'steps'),
  'Final merges, `sync.stop=rounds`': ('', 2, 'rounds'),
}


class Result(NamedTuple):
  """The outcome of one case."""

  older: int  # Fragments restored at an older version than an island held.
  caught_up_s: float | None  # From the fault until all islands are up to date.
  final: int  # Pairs of an island and a fragment with all steps merged.
  pairs: int


@functools.cache
def planned() -> Scenario:
  """Returns a run of `lm_12b` without faults."""
  _, scenario = plan_and_scenario(lm_12b.get_config())
  return scenario


def plan_and_scenario(config) -> tuple[estimate.Plan, Scenario]:
  run = config_lib.resolve(config)
  island = estimate.make_island(run, topologies.find(run.mesh.topology).chips)
  plan = estimate.make_plan(run, island)
  assert plan.step_s is not None
  whole = 4 * plan.parameters
  host_s = max(plan.fragments) / HOST_PARAMS_PER_S
  return plan, Scenario(
    seed=0,
    settings=assembly.layout(run, island.trainer.param_shapes).settings,
    compute=ComputeSettings(
      step_s=plan.step_s, step_cv=0.02, encode_s=host_s, stage_s=host_s,
      merge_s=host_s, ahead=2,
    ),
    network=NetworkSettings(
      bandwidth=plan.link_bits_per_s / 32,
      queued=True,
      queue_max=run.launch.transport.inflight_bytes_max / 4,
      upload_ratio=plan.upload / whole,
      download_ratio=plan.download / whole,
      state_ratio=plan.peer_state / whole,
    ),
    disk=DiskSettings(
      snapshot_s=2 * whole / DISK_BYTES_PER_S,
      checkpoint_s=4 * whole / DISK_BYTES_PER_S,
    ),
    borrows=True,
    makes_start=plan.makes_start,
  )  # fmt: skip


def _is_up_to_date(state: s.SyncerState) -> bool:
  """Returns whether all islands train, at most one version behind."""
  return state.phase == s.OPEN and all(
    island.status == s.LIVE
    and island.peer
    and catching_up.is_up_to_date(state, island)
    for island in state.islands.values()
  )


def simulate(base: Scenario, case: str) -> Result:
  """Runs one of `CASES` with every safety check on."""
  fault, periods, stop = CASES[case]
  settings = dataclasses.replace(
    base.settings,
    steps=periods * base.settings.period,
    stop=stop,
  )
  world = World(
    dataclasses.replace(base, settings=settings), [Checkers(settings)]
  )
  now, step_s = 0.0, base.compute.step_s

  def run_until(condition) -> bool:
    nonlocal now
    while not condition(world.syncer.state):
      if world.finished or now > LIMIT_S:
        return False
      now += step_s
      world.run(now)
    return True

  older, caught_up_s = 0, None
  if fault:
    run_until(lambda x: x.global_step >= FAULT_PERIODS * settings.period)
    fault_at, hosts = now, list(world.islands.values())
    held = [
      max(x.state.held[p].anchor for x in hosts)
      for p in range(settings.fragments)
    ]
    if fault == faults.CRASH_SYNCER:
      world.crash_syncer()
    else:
      hosts[1].die()
      world.kernel.after(OUTAGE_S, lambda: world.launch(1))
    run_until(lambda _: now > fault_at + OUTAGE_S)
    if run_until(_is_up_to_date):
      caught_up_s = now - fault_at
  run_until(lambda x: x.phase == s.FINISHED)
  for line in world.tape.lines:
    if line['kind'] == 'recovered':
      older += sum(x < y for x, y in zip(line['parents'], held, strict=True))
  final = sum(
    own.step == world.islands[index].step
    or (stop == 'rounds' and _is_drained(world, own.version, p))
    for p, piece in enumerate(world.syncer.state.fragments)
    for index, own in piece.included.items()
    if own.incarnation == world.islands[index].state.incarnation
  )
  pairs = settings.islands * settings.fragments
  return Result(older, caught_up_s, final, pairs)


def _is_drained(world: World, version: m.Version, fragment: int) -> bool:
  """Returns whether a final round made a version. Islands train on meanwhile."""
  return any(
    x['drain'] and (x['fragment'], x['version']) == (fragment, version)
    for x in world.tape.lines
    if x['kind'] == 'merge'
  )


def main() -> None:
  base = planned()
  print(
    f'{base.settings.fragments} fragments of up to '
    f'{max(base.settings.sizes) / 1e6:.0f} M parameters, steps of '
    f'{base.compute.step_s:.1f} s, {32e-9 * base.network.bandwidth:.2f} Gbit/s\n'
  )
  print(
    '| Case | Fragments restored at an older version '
    '| Minutes until all islands are up to date | Final contributions merged |'
  )
  print('|---|---|---|---|')
  for case, (fault, _, _) in CASES.items():
    x = simulate(base, case)
    older = x.older if fault == faults.CRASH_SYNCER else ''
    minutes = 'never' if fault else ''
    if x.caught_up_s is not None:
      minutes = f'{x.caught_up_s / 60:.0f}'
    print(
      f'| {case} | {older} | {minutes} | {x.final} of {x.pairs} |', flush=True
    )


if __name__ == '__main__':
  main()
