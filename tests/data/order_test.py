"""The block order and the interleaving of sources."""

import random

import pytest

from diloco_jax.data.text import order


@pytest.fixture
def small_blocks(monkeypatch):
  monkeypatch.setattr(order, 'BLOCKS_MIN', 16)
  monkeypatch.setattr(order, 'GROUP_BLOCKS', 3)


def epoch(block_order, number):
  count, lanes = block_order.windows, block_order.lanes
  run = range(number * count, (number + 1) * count)
  return [block_order.window(i % lanes, i // lanes) for i in run]


@pytest.mark.usefixtures('small_blocks')
@pytest.mark.parametrize(
  ('windows', 'lanes'), [(1, 1), (3, 3), (17, 4), (64, 1), (101, 3), (131, 7)]
)
def test_each_epoch_has_every_window_once(windows, lanes):
  block_order = order.BlockOrder(windows, 8, lanes, 'seed')
  for number in (0, 1, 10**12):
    assert sorted(epoch(block_order, number)) == list(range(windows))


@pytest.mark.usefixtures('small_blocks')
def test_epochs_and_seeds_have_different_orders():
  orders = {
    tuple(epoch(order.BlockOrder(70, 8, 2, seed), number))
    for seed in ('0', '1')
    for number in (0, 1)
  }
  assert len(orders) == 4


@pytest.mark.usefixtures('small_blocks')
def test_a_lane_stays_within_its_own_blocks():
  lanes = 3
  block_order = order.BlockOrder(203, 8, lanes, 'seed')
  blocks = [set() for _ in range(lanes)]
  for i in range(203):
    position, lane = divmod(i, lanes)
    block = block_order.block(block_order.window(lane, position))
    assert block in block_order.blocks(block_order.group(lane, position))
    blocks[lane].add(block)
  assert sum(map(len, blocks)) <= len(set.union(*blocks)) + lanes - 1


def test_the_shuffle_is_a_permutation_just_above_a_power_of_four():
  count = 2**16 + 1
  assert len({order.shuffled(k, count, 0) for k in range(count)}) == count


def test_the_order_that_stored_positions_refer_to_is_unchanged():
  block_order = order.BlockOrder(10**9, 2048, 8, '0/0')
  windows = [block_order.window(3, k) for k in (0, 1, 10**7, 10**10)]
  assert windows == [336125888, 11386687, 737639016, 471273523]


@pytest.mark.parametrize('seed', range(5))
def test_every_prefix_has_the_sources_in_proportion(seed):
  rng = random.Random(seed)
  weights = [rng.uniform(0.01, 1) for _ in range(seed + 1)]
  interleaving = order.Interleaving(weights)
  begin = rng.choice([0, 10**11])
  counts = interleaving.counts(begin)
  for position in range(begin, begin + 300):
    source, own = interleaving.locate(position)
    assert own == counts[source]
    counts[source] += 1
    for count, weight in zip(counts, weights, strict=True):
      assert abs(count - (position + 1) * weight / sum(weights)) < len(weights)
