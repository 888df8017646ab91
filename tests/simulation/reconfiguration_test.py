"""A syncer that restarts with other settings while its islands keep running."""

import dataclasses
import itertools

import pytest

from diloco_jax.chaos import plan
from diloco_jax.protocol import settings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.telemetry import samples

pytestmark = pytest.mark.integration

STEPS = 120


def reconfigured(mode, how, borrows, **changes):
  """Returns the tape of a run of three islands that is changed halfway."""
  first = settings.Settings(
    islands=3, sizes=(4, 4), fingerprint='f', config_hash='old', period=4,
    overlap=1, steps=STEPS, mode=mode, stop=settings.STOP_STEPS,
    limits=settings.Limits(checkpoint_every_s=10.0, abandon_s=1.0),
  )  # fmt: skip
  fault = plan.Fault(60.0, plan.CRASH_SYNCER, plan.SYNCER, 3.0, how=how)
  world = World(Scenario(0, first, faults=(fault,), borrows=borrows))
  world.run(61.0)
  assert not world.syncer.alive
  world.settings = dataclasses.replace(first, config_hash='new', **changes)
  for index in range(world.settings.islands, 3):
    world.islands[index].end()
  for index in range(3, world.settings.islands):
    world.launch(index)
  world.run_to_end()
  assert world.syncer.state.ending.end_reason == 'steps'
  return world.tape.lines


def merged_samples(tape):
  """Returns the run's number of every sample that was merged."""
  last = {
    (x[0], x[1]): x[-1]
    for line in tape
    if line['kind'] == 'merge'
    for x in line['inputs']
  }
  first_lanes = next(x['lanes'] for x in tape if x['kind'] == 'run_started')
  accounts = samples.Reading(tape).accounts
  return [
    k * (x.lanes or first_lanes) + x.lane
    for who, step in last.items()
    for x in accounts[who].cut(step)[0]
    for k in range(x.begin, x.end)
  ]


@pytest.mark.parametrize('mode', settings.MODES)
@pytest.mark.parametrize(
  ('how', 'borrows', 'changes'),
  [
    (plan.SIGTERM, True, {'islands': 3}),
    (plan.SIGTERM, True, {'islands': 1, 'islands_max': 3}),
    (plan.SIGTERM, True, {'islands': 5, 'first_lanes': 3}),
    ('', True, {'islands': 4, 'first_lanes': 3}),
    ('', False, {'islands': 4, 'first_lanes': 3}),
  ],
)
def test_the_run_continues_with_the_new_settings(mode, how, borrows, changes):
  tape = reconfigured(mode, how, borrows, **changes)
  at = next(k for k, x in enumerate(tape) if x['kind'] == 'recovered')
  assert tape[at]['merges_lost'] == 0
  before, after = (
    [x for x in part if x['kind'] == 'merge'] for part in (tape[:at], tape[at:])
  )
  old, new = (
    {tuple(y[:2]) for x in part for y in x['inputs']}
    for part in (before, after)
  )
  assert not old & new  # Every island has restarted.
  assert {index for index, _ in new} == set(range(changes['islands']))
  steps = [x['global_step'] for x in before + after]
  assert all(-4 <= b - a <= 8 for a, b in itertools.pairwise(steps))
  assert steps[-1] >= STEPS - 8
  numbers = merged_samples(tape)
  assert len(numbers) == len(set(numbers)) > STEPS
