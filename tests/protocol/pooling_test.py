"""Islands with slow chips or slow links, simulated with every checker on."""

import collections
import itertools
import statistics

import pytest

from diloco_jax.chaos import plan
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import weights
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.network import LinkSpeed
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.telemetry import samples
from diloco_jax.telemetry.analysis import totals
from tests.protocol import adaptive_test

pytestmark = pytest.mark.integration

SECONDS, PERIOD, BATCH = 480, 24, 4


class Pool(adaptive_test.Run):
  """`link` is the last island's share of the needed rate, up and down."""

  def __init__(self, speeds, link=(0, 0), fragments=12, world=(), **changes):
    self.progress = collections.defaultdict(list)
    slow = LinkSpeed(0.01, *(x * fragments / PERIOD for x in link))
    links = (*[LinkSpeed(0.01, 0, 0)] * (len(speeds) - 1), slow)
    network = NetworkSettings(queued=True, links=links)
    settings = {
      'islands': len(speeds),
      'steps': round(SECONDS * statistics.fmean(speeds)),
    }
    super().__init__(
      adaptive_test.scenario(
        fragments,
        ComputeSettings(speeds=speeds, step_cv=0.05),
        world={'borrows': True, 'network': network, **dict(world)},
        **settings | changes,
      )
    )
    self.finish()
    summed = totals.Totals()
    for line in self.world.tape.lines:
      summed.on_tape(line)
    self.rows = summed.contributions.rows()

  def on_react(self, world, who, life, old, event, new, actions):
    for action in actions:
      if isinstance(action, a.StepPlan) and action.progress:
        self.progress[who].append((world.kernel.now, action.progress.fraction))

  @property
  def merged_shares(self):
    return [
      x['merged_token_params'] / x['trained_token_params']
      for x in self.lines('island_total')
    ]

  @property
  def round_s(self):
    return statistics.median(
      x['duration_s'] for x in self.lines('round_closed')
    )


@pytest.mark.parametrize(
  'speeds', [(1, 1, 1 / 4, 1 / 4), (1, 1 / 3, 1 / 3, 1 / 3), (1, 1, 1 / 15)]
)
def test_the_fast_islands_set_the_pace(speeds):
  pool = Pool(speeds)
  assert pool.rows[0]['effective_h'] == pytest.approx(PERIOD, rel=0.05)
  assert pool.round_s < 1.2
  assert min(pool.merged_shares) == 1
  for speed, row in zip(speeds, pool.rows, strict=True):
    assert row['token_share'] == pytest.approx(speed / sum(speeds), abs=0.01)
    assert row['limited_by'] == (None if speed == 1 else 'compute')
    assert row['effective_h'] >= PERIOD / 8 and not row['warnings']


def test_one_fast_island_does_not_outpace_many():
  pool = Pool((1, *[0.5] * 5))
  assert pool.rows[1]['effective_h'] == pytest.approx(PERIOD, rel=0.1)


def test_a_quorum_of_all_waits_for_slow_islands():
  pool = Pool((1, 1, 0.25), quorum=0)
  assert pool.rows[2]['effective_h'] == pytest.approx(PERIOD, rel=0.1)


@pytest.mark.parametrize('fragments', [4, 24])
@pytest.mark.parametrize(
  ('link', 'limit', 'setting'),
  [
    ((0.3, 0), 'uplink', 'sync.upload'),
    ((0, 0.3), 'downlink', 'sync.download'),
    ((0.3, 0.3), 'uplink', 'sync.upload'),
  ],
)
def test_a_slow_link_carries_what_it_can(link, limit, setting, fragments):
  pool = Pool((1, 1, 1), link, fragments, compressible=('upload', 'download'))
  fast, _, slow = pool.rows
  assert fast['effective_h'] == pytest.approx(PERIOD, rel=0.05)
  assert pool.round_s < 1.2
  assert slow['merge_share'] > 0.15 and min(pool.merged_shares) > 0.8
  merged = sum(len(x['inputs']) for x in pool.lines('merge'))
  assert pool.world.network.delivered['up'] - merged <= 2
  assert pool.now - pool.lines('draining')[0]['t_s'] < 5
  assert slow['limited_by'] == limit
  (warning,) = slow['warnings']
  assert 'island 2' in warning and setting in warning
  assert {x['island'] for x in pool.lines('island_warning')} == {2}


def test_the_fastest_island_may_have_the_slowest_link():
  pool = Pool((0.3, 0.3, 1), (0.1, 0))
  assert [x['limited_by'] for x in pool.rows] == [None, None, 'uplink']
  assert not pool.lines('refused')


def test_an_island_that_is_left_out_is_named():
  pool = Pool((1, 1, 1), (0.01, 0), staleness_max=1)
  assert any('is left out' in x for x in pool.rows[2]['warnings'])


def test_without_rebasing_a_slow_island_is_left_out_with_a_warning():
  pool = Pool((1, 1, 1), (0.3, 0), adopt='overwrite')
  assert pool.rows[2]['merge_share'] < 0.05 and not pool.progress
  assert 'island 2 trains but is left out' in pool.rows[2]['warnings'][0]


@pytest.mark.parametrize(
  'changes',
  [
    {},
    {'steps': 10**6, 'token_budget': int(2.5 * SECONDS * 100)},
    {'steps': SECONDS, 'stop': 'rounds'},
    {'world': {'faults': (plan.Fault(200, plan.CRASH_SYNCER, -1, 100),)}},
    {'world': {'faults': (plan.Fault(200, plan.PARTITION, 2, 100),)}},
  ],
)
def test_all_islands_follow_the_progress(changes):
  pool = Pool((1, 1, 0.25, 0.25), **changes)
  assert len(pool.progress) == 4
  end_s = pool.lines('draining')[0]['t_s']
  for points in pool.progress.values():
    assert max(abs(x - t_s / end_s) for t_s, x in points) < 0.05
    assert all(x[1] <= y[1] for x, y in itertools.pairwise(points))


def read_by_lane(pool):
  steps = {x['island']: x['steps'] for x in pool.lines('island_total')}
  lanes = collections.defaultdict(list)
  for (island, _), account in samples.Reading(
    pool.world.tape.lines
  ).accounts.items():
    for x in account.cut(steps[island])[0]:
      lanes[x.lane] += range(x.begin, x.end)
  return lanes


def test_the_others_read_the_share_of_a_slow_island():
  lanes = read_by_lane(Pool((1, 1, 0.25, 0.25)))
  newest = max(map(max, lanes.values()))
  for read in lanes.values():
    assert len(read) == len(set(read))
    assert set(read) >= set(range(newest - 3 * PERIOD * BATCH))


def test_an_island_with_its_own_data_skips_none():
  pool = Pool((1, 1, 0.25), world={'own_data': (2,)})
  assert not pool.lines('samples_offered')


@pytest.mark.parametrize(
  ('length', 'averages', 'weight', 'scale'),
  [
    (1.25, True, 1.25, 1),
    (0.25, False, 0.25, 1),
    (0.25, True, 0.5, (1.5 / 1.125) ** 0.5),
    (3, True, 1 / 3, 1),
    (16, False, 1 / 16, 1),
  ],
)
def test_weights_by_length(length, averages, weight, scale):
  found = weights.by_length([1, length], [1, length], averages=averages)
  assert found == (pytest.approx([1, weight]), pytest.approx(scale))
