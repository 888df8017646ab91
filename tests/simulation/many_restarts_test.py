"""The token counts stay right once the syncer forgets old incarnations."""

import collections
import dataclasses

from diloco_jax.chaos import plan
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.roles import recorder
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.telemetry.analysis import totals
from tests.telemetry import whole_runs


def simulate(past_max):
  limits = settings_lib.Limits(
    past_max=past_max,
    history_max=2,
    snapshot_every_s=1.0,
    checkpoint_every_s=1.0,
  )
  settings = settings_lib.Settings(
    islands=2,
    sizes=(3, 5),
    fingerprint='f',
    config_hash='c',
    period=4,
    overlap=1,
    steps=240,
    stop='steps',
    limits=limits,
  )
  faults = [
    plan.Fault(10.0 * k, plan.CRASH_ISLAND, k % 2, 1.0, how='checkpoint')
    for k in range(1, 20)
  ]
  faults += [
    plan.Fault(at, plan.CRASH_SYNCER, plan.SYNCER, 1.0)
    for at in (85.0, 135.0, 185.0)
  ]
  scenario = Scenario(0, settings, faults=tuple(sorted(faults)))
  compute = dataclasses.replace(scenario.compute, step_s=1.0)
  world = World(dataclasses.replace(scenario, compute=compute), ())
  world.run_to_end()
  assert world.finished
  return world.syncer.state, [{'t_s': 0.0, **x} for x in world.tape.read()]


def test_forgetting_changes_no_count():
  state, lines = simulate(4)
  whole_state, whole_lines = simulate(1000)
  assert len(state.past) == 4 < len(whole_state.past)
  assert recorder.syncer_row(state, 0) == recorder.syncer_row(whole_state, 0)
  assert whole_runs.token_params(lines) == whole_runs.token_params(whole_lines)
  assert not whole_runs.accounting_problems(lines)
  assert state.ledger.stint_steps == sum(
    x.until - x.since for x in state.ledger.stints
  )
  live = totals.Totals()
  merged = 0
  for line in lines[: [x['kind'] for x in lines].index('exported')]:
    live.on_tape(line)
    if line['kind'] == 'merge':
      merged += sum(x[4] for x in line['inputs']) * (3, 5)[line['fragment']]
      assert live.work()['tokens_merged'] == round(merged / 8)
  logged = collections.Counter(
    (x['island'], x['incarnation'])
    for x in lines
    if x['kind'] == 'island_total'
  )
  # A restart of the syncer does not log a settled total again.
  assert logged[0, 1] == 1
