"""Islands catch up on tight links, and download only what they lack."""

import dataclasses
import random

import pytest

from diloco_jax.chaos import plan
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.protocol.syncer.unequal import catch_up
from diloco_jax.runtimes.virtual.engine import observer
from diloco_jax.runtimes.virtual.engine import symbolic_backend
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.kernel import Kernel
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.shared_link import SharedLink
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation.checks import catching_up
from diloco_jax.simulation.checks.suite import Checkers

pytestmark = pytest.mark.integration

MODEL = 12 << 21
PERIOD = 12
INT4 = 4.125 / 32
STEADY = MODEL * INT4 / PERIOD
REPLACED = plan.Fault(120.0, plan.CRASH_ISLAND, 1, lasts=20.0, how='empty')
RESTARTED = REPLACED._replace(how='checkpoint')
PARTITIONED = plan.Fault(120.0, plan.PARTITION, 1, lasts=3.0 * PERIOD)


def scenario(
  *faults, headroom=1.26, ratio=INT4, fragments=6, limits=(), **settings
):
  defaults = dict(islands=3)
  return Scenario(
    seed=0,
    settings=settings_lib.Settings(
      sizes=(MODEL // fragments,) * fragments,
      fingerprint='f',
      config_hash='c',
      period=PERIOD,
      overlap=2,
      steps=10_000,
      adaptive_overlap=True,
      adaptive_grace=True,
      reconnect_s=1.0,
      limits=settings_lib.Limits(
        checkpoint_every_s=20.0, tick_s=1.0, **dict(limits)
      ),
      **defaults | settings,
    ),
    compute=ComputeSettings(step_cv=0.02),
    network=NetworkSettings(
      bandwidth=headroom * MODEL * ratio / PERIOD,
      queued=True,
      upload_ratio=ratio,
      download_ratio=ratio,
      state_ratio=1.0,
    ),
    faults=faults,
    makes_start=True,
  )


def with_network(base, **changes):
  network = dataclasses.replace(base.network, **changes)
  return dataclasses.replace(base, network=network)


def with_link(base, index, **rates):
  links = [base.network.speed(k) for k in range(base.settings.islands)]
  links[index] = links[index]._replace(**rates)
  return with_network(base, links=tuple(links))


def run(base, until=480.0):
  checkers = Checkers(base.settings, catching_up.IslandsCatchUp(base))
  world = World(base, [checkers])
  world.run(until)
  return world


def lines(world, kind, since=0.0):
  return [
    x for x in world.tape.lines if x['kind'] == kind and x['t_s'] >= since
  ]


def share(world, island, since):
  merges = lines(world, 'merge', since)
  return sum(y[0] == island for x in merges for y in x['inputs']) / len(merges)


@pytest.mark.parametrize('fault', [REPLACED, RESTARTED, PARTITIONED])
def test_an_island_catches_up(fault):
  world = run(scenario(fault))
  assert share(world, 1, since=400) == 1
  assert share(world, 0, since=0) == 1
  assert not lines(world, 'island_warning')


def test_an_island_that_never_catches_up_is_found(monkeypatch):
  monkeypatch.setattr(payload_sizes, 'history_length', lambda *_: 1)
  with pytest.raises(observer.CheckFailure, match='still behind'):
    run(scenario(REPLACED))


@pytest.mark.parametrize('at_s', [120.0, 122.3, 124.5, 126.8, 129.0, 131.3])
def test_an_island_rejoins_within_a_period_after_a_partition(at_s):
  # The partition may hide a merge that has the island's last contribution.
  fault = plan.Fault(at_s, plan.PARTITION, 1, lasts=3.0 * PERIOD)
  base = scenario(fault, fragments=12, limits={'lease_s': 10.0})
  world = run(base, 280.0)
  (joined,) = lines(world, 'joined', at_s)
  assert joined['t_s'] < at_s + fault.lasts + PERIOD


def test_a_model_that_a_relay_buffers_is_sent_once():
  # Without a queue, a payload leaves the syncer at once and then travels.
  base = with_network(scenario(islands=1), queued=False, bandwidth=MODEL / 60)
  world = World(dataclasses.replace(base, makes_start=False), [])
  world.run(65.0)
  assert lines(world, 'joined')
  assert world.network.delivered['down'] == MODEL
  assert world.network.link(0).busy['down'] < 65


@pytest.mark.parametrize('seed', range(6))
def test_other_codecs_fragments_and_links(seed):
  rng = random.Random(seed)
  fault = rng.choice([REPLACED, RESTARTED, PARTITIONED])
  base = scenario(
    fault._replace(lasts=rng.uniform(15, 120)),
    headroom=rng.choice([1.26, 1.5, 3.0]),
    ratio=rng.choice([INT4 / 2, INT4, 2 * INT4]),
    fragments=rng.choice([2, 3, 12]),
  )
  caught_up_at = base.healed_s + PERIOD * catching_up.bound_periods(base, 1)
  # It may still be one version behind then, and so miss one more merge.
  world = run(base, caught_up_at + 4 * PERIOD)
  assert share(world, 1, since=caught_up_at + PERIOD) == 1


def test_a_new_island_starts_as_soon_as_its_link_has_carried_the_model():
  base = scenario(REPLACED)
  (joined,) = lines(run(base, 280), 'joined', 120)
  earliest = 120 + REPLACED.lasts + MODEL / base.network.bandwidth
  assert earliest <= joined['t_s'] < earliest + PERIOD / 2


def test_a_fragment_is_urgent_once_it_is_three_histories_behind():
  state = run(scenario(), 30).syncer.state
  island = state.islands[1]
  held = island.report.versions[0]
  for missed, is_urgent in (21, False), (22, True):
    version = held._replace(merges=held.merges + missed)
    piece = state.fragments[0]._replace(version=version)
    assert catch_up.is_urgent(piece, island, 0) == is_urgent


def test_newcomers_leave_the_others_their_share_of_the_syncers_link():
  faults = [REPLACED._replace(target=k) for k in (1, 2, 3)]
  base = scenario(*faults, islands=5, headroom=10)
  world = run(with_network(base, syncer_bandwidth=1.3 * 5 * STEADY), 400)
  own = [
    y for x in lines(world, 'merge', 150) for y in x['inputs'] if y[0] == 0
  ]
  assert share(world, 0, since=0) == 1
  assert max(steps for _, _, _, steps, *_ in own) <= 1.25 * PERIOD
  assert share(world, 3, since=360) == 1


def test_a_link_that_cannot_keep_up_starves_no_fragment():
  base = dataclasses.replace(scenario(headroom=5), makes_start=False)
  world = run(with_link(base, 1, down=0.7 * STEADY), 700)
  merged = {
    x['fragment']
    for x in lines(world, 'merge', 500)
    for y in x['inputs']
    if y[0] == 1
  }
  assert len(merged) == 6
  assert share(world, 1, since=0) > 0.18
  assert [x['cause'] for x in lines(world, 'island_warning')] == ['downlink']


@pytest.mark.parametrize('ratio', [INT4, 1.0])
def test_neither_the_start_nor_a_syncer_restart_sends_the_model(ratio):
  crash = plan.Fault(50.0, plan.CRASH_SYNCER, plan.SYNCER, lasts=5.0)
  world = run(scenario(crash, headroom=20, ratio=ratio), 100)
  assert world.syncer.state.incarnation == 2
  assert share(world, 1, since=80) == 1
  steady = 3 * len(lines(world, 'merge')) * ratio * MODEL / 6
  assert world.network.delivered['down'] <= steady


def test_other_initial_parameters_are_replaced(monkeypatch):
  init = symbolic_backend.TimingIsland.__init__
  monkeypatch.setattr(
    symbolic_backend.TimingIsland,
    '__init__',
    lambda self, fragments, *_: init(self, fragments, ['other'] * fragments),
  )
  world = run(scenario(headroom=8), 30)
  assert len(lines(world, 'joined')) == 3
  assert 3 * MODEL < world.network.delivered['down'] < 4 * MODEL


def test_a_stalled_island_is_not_sent_what_awaits_adoption():
  world = run(
    scenario(plan.Fault(30.0, plan.NO_PROGRESS, 1, lasts=70.0), headroom=20), 95
  )
  versions = 2 * len(lines(world, 'merge')) + (30 + PERIOD) / 2
  assert world.network.delivered['down'] <= versions * INT4 * MODEL / 6


@pytest.mark.parametrize(
  ('fault', 'headroom', 'entry'),
  [
    (REPLACED, 20, m.PEER_STATE),
    (REPLACED, 2, m.PARAMETERS_ONLY),
    (RESTARTED, 20, m.PEER_STATE),
    (RESTARTED, 2, m.OWN_CHECKPOINT),
  ],
)
def test_a_peers_state_is_sent_only_if_it_is_quick(fault, headroom, entry):
  limits = {'checkpoint_age_periods': 0.5}
  world = run(scenario(fault, headroom=headroom, limits=limits), 220)
  assert [x['entry'] for x in lines(world, 'joined', 120)] == [entry]
  assert world.islands[1].state.entry == entry
  assert bool(lines(world, 'donor_asked')) == (entry == m.PEER_STATE)


def test_a_peer_with_a_slow_uplink_is_awaited_for_two_periods():
  limits = {'donation_s': PERIOD}  # Otherwise it would be the longer limit.
  calm = scenario(REPLACED, islands=2, headroom=20, limits=limits)
  world = run(with_link(calm, 0, up=1.3 * STEADY), 200)
  (asked,) = lines(world, 'donor_asked')
  (joined,) = lines(world, 'joined', 120)
  assert joined['entry'] == m.PARAMETERS_ONLY
  assert 2 * PERIOD < joined['t_s'] - asked['t_s'] < 3 * PERIOD


def test_the_shared_link_gives_away_what_a_slow_transfer_leaves():
  kernel = Kernel(0)
  link = SharedLink(kernel, 10.0)
  ended = []
  for size, limit in ((20.0, 2.0), (4.0, 100.0), (20.0, 100.0)):
    link.send(size, limit, lambda: ended.append(kernel.now))
  kernel.run(100.0, 100)
  assert ended == pytest.approx([1.0, 3.0, 10.0])
