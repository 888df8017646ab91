"""A syncer restarts from an older copy of its event log and snapshot."""

from unittest import mock

import pytest

from diloco_jax.protocol import settings
from diloco_jax.protocol.syncer import machine
from diloco_jax.protocol.syncer.recovery import rollback
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation.checks import samples as sample_checks
from diloco_jax.simulation.checks import suite
from diloco_jax.simulation.checks import versions
from diloco_jax.telemetry import samples

# These assume that the event log has every line that was ever durable.
NEED_THE_WHOLE_LOG = (versions.MergedWorkComesBack, *sample_checks.CHECKERS)
Reading = sample_checks.ReadingChecker


def finish_from(copy, world, rollbacks=1):
  """Replaces the syncer with one that has only this log and snapshot."""
  world.crash_syncer()
  world.tape.lines, world.snapshot = copy
  world.tape.durable = len(world.tape.lines)
  initial = machine.initial

  def restored(*args, incarnation, **kwargs):
    incarnation = rollback.incarnation(incarnation - 1, rollbacks)
    return initial(*args, incarnation=incarnation, **kwargs)

  with mock.patch.object(machine, 'initial', restored):
    world.run_to_end()


def run(mode, copied_s, crashes, rollbacks=1):
  """Returns why each island has stopped; `crashes` happens after the copy."""
  limits = settings.Limits(snapshot_every_s=5.0, checkpoint_every_s=5.0)
  world = World(
    Scenario(
      seed=0,
      settings=settings.Settings(
        islands=2, sizes=(4, 4), fingerprint='f', config_hash='c', period=4,
        overlap=1, steps=80, mode=mode, stop=settings.STOP_STEPS, limits=limits,
      ),
    )
  )  # fmt: skip
  world.run(copied_s)
  copy = list(world.tape.lines), world.snapshot
  if crashes == 'island':
    world.crash_island(world.islands[1])
  elif crashes == 'syncer':
    world.crash_syncer()
  world.run(copied_s + 25)
  finish_from(copy, world, rollbacks)
  return [x.stopped for x in world.islands.values()]


@pytest.mark.integration
@pytest.mark.parametrize('mode', settings.MODES)
@pytest.mark.parametrize('copied_s', [0.0, 20.0])
@pytest.mark.parametrize('crashes', ['', 'island', 'syncer'])
def test_every_surviving_island_finishes_the_run(mode, copied_s, crashes):
  assert run(mode, copied_s, crashes) == ['finished'] * 2


def test_without_the_rules_an_island_is_stranded():
  assert run(settings.FREE, 20.0, 'island', rollbacks=0) == ['finished', '']


def checked(mode, seed):
  """Returns a world and its checkers after a rollback.

  In the lost end of the log, island 1 restarts, and island 0 borrows samples of
  island 2, which is gone.
  """
  limits = settings.Limits(
    snapshot_every_s=5.0, checkpoint_every_s=5.0, lease_s=6.0, abandon_s=1.0
  )
  own = settings.Settings(
    islands=3, sizes=(4, 4), fingerprint='f', config_hash='c', period=4,
    overlap=1, steps=80, mode=mode, stop=settings.STOP_STEPS, limits=limits,
  )  # fmt: skip
  applicable = tuple(x for x in suite.CHECKERS if x not in NEED_THE_WHOLE_LOG)
  with mock.patch.object(suite, 'CHECKERS', (*applicable, Reading)):
    checkers = suite.Checkers(own)
  world = World(Scenario(seed, own, jitter=True, borrows=True), [checkers])
  world.run(20.0)
  copy = list(world.tape.lines), world.snapshot
  world.islands[2].die()
  world.crash_island(world.islands[1])
  world.run(60.0)
  lost = world.tape.lines[len(copy[0]) :]
  assert any(x['kind'] == 'samples_taken' and x['island'] == 0 for x in lost)
  finish_from(copy, world)
  return world, checkers


@pytest.mark.integration
@pytest.mark.parametrize('mode', settings.MODES)
@pytest.mark.parametrize('seed', range(2))
def test_a_rollback_passes_the_safety_checks(mode, seed):
  world, checkers = checked(mode, seed)
  assert [world.islands[x].stopped for x in (0, 1)] == ['finished'] * 2
  names = [(x.index, x.incarnation) for x in checkers.books.lives]
  assert len(names) == len(set(names))


@pytest.mark.parametrize('mode', settings.MODES)
def test_the_restored_log_tells_which_samples_were_merged(mode):
  world, checkers = checked(mode, seed=0)
  reading = next(x for x in checkers.listeners if isinstance(x, Reading))
  accounts = samples.Reading(world.tape.lines).accounts
  merges = [x for x in world.tape.lines if x['kind'] == 'merge']
  last = {(x[0], x[1]): x[-1] for line in merges for x in line['inputs']}
  for who, step in last.items():
    told = [(('', x.lane), x.begin, x.end) for x in accounts[who].cut(step)[0]]
    read = reading.read(who, accounts[who].step, step)
    assert numbers(told) == numbers(read), who


def numbers(pieces):
  return {(lane, k) for lane, begin, end in pieces for k in range(begin, end)}


def test_islands_that_were_admitted_before_a_lost_seed_join_again():
  own = settings.Settings(
    islands=2, sizes=(4, 4), fingerprint='f', config_hash='c', period=4,
    overlap=1, steps=40,
  )  # fmt: skip
  world = World(Scenario(0, own))
  world.run(20.0)
  early = ('run_started', 'admitted')
  finish_from(
    ([x for x in world.tape.lines if x['kind'] in early], None), world
  )
  assert [x.stopped for x in world.islands.values()] == ['finished'] * 2
