"""Batches from token shards: local, remote and mixed."""

from concurrent import futures
import dataclasses
import itertools
from multiprocessing import reduction
from unittest import mock

import numpy as np
import pytest

from diloco_jax.data import feed
from diloco_jax.data import samples
from diloco_jax.data.options import DataOptions
from diloco_jax.data.samples import Lease
from diloco_jax.data.text import mixture
from diloco_jax.data.text import order
from diloco_jax.data.text import remote
from diloco_jax.data.text import token_stream
from diloco_jax.data.text.token_cache import manifest as manifest_lib
from diloco_jax.errors import UserError
from tests.data import object_store

SEQUENCE = 16
OPTIONS = DataOptions(sequence=SEQUENCE, batch=4)
HEADER = b'header'


def write(folder, count, first=0, shard_tokens=1001):
  """Returns a manifest whose tokens count up from `first`."""
  folder.mkdir()
  tokens = np.arange(first, first + count, dtype='<u4')
  shards = []
  for start in range(0, count, shard_tokens):
    part = tokens[start : start + shard_tokens]
    (folder / f'{start}.bin').write_bytes(HEADER + part.tobytes())
    checksum = manifest_lib.checksum(part)
    shards.append(
      manifest_lib.Shard(f'{start}.bin', len(part), len(HEADER), checksum)
    )
  return manifest_lib.Manifest(
    root=str(folder),
    dtype='<u4',
    tokenizer='',
    max_token=first + count - 1,
    train=tuple(shards),
    test=tuple(shards),
    documents=1,
    fingerprint='f',
  )


def part(manifest, cache, weight=1.0, vocab=10**6, limit=2**30):
  ranges = remote.RangeCache(cache, limit)
  stream = token_stream.TokenStream(manifest, 'train', vocab, ranges)
  return mixture.Part('', weight, stream)


def batches(parts, lane=0, lanes=1, begin=0):
  return mixture.TrainingBatches(
    parts, OPTIONS, Lease(lane, lanes, begin, -1), seed=0
  )


def take(iterator, count):
  return np.concatenate(
    [x['tokens'] for x in itertools.islice(iterator, count)]
  )


def test_lanes_share_an_epoch_of_whole_windows(tmp_path, monkeypatch):
  monkeypatch.setattr(token_stream, 'MAPS_MAX', 2)
  # Some windows span three shards.
  manifest = write(tmp_path / 'a', 48 * SEQUENCE + 5, shard_tokens=11)
  parts = [part(manifest, tmp_path)]
  rows = np.concatenate([take(batches(parts, k, 3), 4) for k in range(3)])
  assert rows.dtype == np.int32
  want = np.arange(48)[:, None] * SEQUENCE + np.arange(SEQUENCE + 1)
  np.testing.assert_array_equal(rows[np.argsort(rows[:, 0])], want)


@pytest.fixture
def two_sources(tmp_path):
  return [
    part(write(tmp_path / 'a', 120 * SEQUENCE + 1), tmp_path, 0.75),
    part(write(tmp_path / 'b', 8 * SEQUENCE + 1, 10_000), tmp_path, 0.25),
  ]


def test_each_lane_has_the_proportions_and_each_source_its_epochs(two_sources):
  lanes = [take(batches(two_sources, k, 4), 10)[:, 0] for k in range(4)]
  assert [np.sum(x >= 10_000) for x in lanes] == [10] * 4
  starts, counts = np.unique(lanes, return_counts=True)
  assert list(counts[starts < 10_000]) == [1] * 120
  assert list(counts[starts >= 10_000]) == [5] * 8


def test_a_lane_and_a_position_decide_the_batch(two_sources):
  want = take(batches(two_sources, 1, 2), 6)[7:15]
  np.testing.assert_array_equal(take(batches(two_sources, 1, 2, 7), 2), want)
  turned = batches(two_sources, 0, 2)
  assert feed.can_turn(turned, 2)
  next(turned)
  turned.lane, turned.position = 1, 7
  pickler = reduction.ForkingPickler
  in_worker = pickler.loads(pickler.dumps(turned))
  np.testing.assert_array_equal(take(turned, 2), want)
  np.testing.assert_array_equal(take(in_worker, 2), want)


def test_a_source_needs_a_window_for_each_lane(two_sources):
  parts = [two_sources[0], two_sources[1]._replace(name='b')]
  with pytest.raises(UserError, match=r'source b.*8 windows.*at least 9'):
    batches(parts, 0, 9)


def test_held_out_shards_give_the_batches_of_one_array(tmp_path):
  parts = [part(write(tmp_path / 'a', 203, shard_tokens=50), tmp_path)]
  np.testing.assert_equal(
    list(mixture.held_out(parts, OPTIONS)),
    list(samples.held_out(np.arange(203), OPTIONS)),
  )


def test_combined_held_out_batches_have_the_proportions(two_sources):
  found = list(mixture.held_out(two_sources, OPTIONS))
  assert [np.sum(x['tokens'][:, 0] >= 10_000) for x in found] == [1] * 32


def test_a_damaged_shard_and_an_unknown_token_are_named(tmp_path):
  manifest = write(tmp_path / 'a', 4 * SEQUENCE + 1)
  with pytest.raises(UserError, match=r'0.bin, byte 262: got token id 64'):
    next(batches([part(manifest, tmp_path, vocab=64)]))
  file = tmp_path / 'a' / '0.bin'
  file.write_bytes(file.read_bytes()[:-4] + bytes(4))
  with pytest.raises(UserError, match=r'0.bin.*wrong checksum'):
    next(batches([part(manifest, tmp_path)]))


def test_a_start_verifies_only_a_part_of_a_large_corpus(tmp_path, monkeypatch):
  monkeypatch.setattr(token_stream, 'VERIFIED_AT_START', 0)
  manifest = write(tmp_path / 'a', 20_000, shard_tokens=1000)
  iterator = batches([part(manifest, tmp_path)])
  with mock.patch.object(manifest_lib.Manifest, 'verify') as verify:
    next(iterator)
    assert verify.call_count <= 1
    take(iterator, 100)
    assert verify.call_count == 20


@pytest.mark.integration
@pytest.mark.parametrize('limit', [2**14, 2**23])
def test_the_fetch_bound_holds_with_eviction_and_background_prefetches(
  tmp_path, monkeypatch, limit
):
  sequence, blocks = 1024, order.BLOCKS_MIN
  options = DataOptions(sequence=sequence, batch=16)
  shard = manifest_lib.Shard('x', 2 * blocks * sequence + 1)
  manifest = dataclasses.replace(
    write(tmp_path / 'a', 2), root='s3://bucket', train=(shard,)
  )
  sizes = []

  def download(piece):
    sizes.append(piece.stop - piece.start)
    return bytes(sizes[-1])

  monkeypatch.setattr(remote, 'download', download)
  parts = [part(manifest, tmp_path, limit=limit)]
  islands = [
    mixture.TrainingBatches(parts, options, Lease(k, 2, 50, -1), 0)
    for k in range(2)
  ]
  for step in range(1, 65):
    for island in islands:
      next(island)
    assert sum(sizes) <= 1.5 * step * 2 * options.batch * sequence * 4
  object_store.finish_downloads()
  assert sum(x.stat().st_size for x in (tmp_path / 'pieces').iterdir()) <= limit
  fetched_blocks = max(sizes) > 2 * sequence * 4
  assert fetched_blocks == (limit == 2**23)


class Immediate(futures.Executor):
  """Finishes each prefetch at once, which is the worst case for its cost."""

  def submit(self, function, *args):
    future = futures.Future()
    future.set_result(function(*args))
    return future


@pytest.fixture(params=object_store.SCHEMES)
def bucket(request, tmp_path, monkeypatch):
  """Yields a store, and the local and remote manifests of 1,000 windows."""
  monkeypatch.setattr(order, 'BLOCK_TOKENS', 4 * SEQUENCE)
  monkeypatch.setattr(order, 'BLOCKS_MIN', 1)
  monkeypatch.setattr(order, 'GROUP_BLOCKS', 4)
  pool = token_stream._pool
  monkeypatch.setattr(
    token_stream,
    '_pool',
    lambda use: Immediate() if use == 'prefetch' else pool(use),
  )
  local = write(tmp_path / 'a', 1000 * SEQUENCE + 1, shard_tokens=5001)
  with object_store.serve(request.param) as store:
    url = store.upload(local.root, 'tokens')
    store.downloads.clear()
    yield store, local, dataclasses.replace(local, root=url)


@pytest.mark.integration
def test_islands_fetch_little_more_than_they_train_on(bucket, tmp_path):
  store, local, distant = bucket
  for lane in range(2):
    store.downloads.clear()
    got = batches([part(distant, tmp_path / f'machine{lane}')], lane, 3)
    want = batches([part(local, tmp_path)], lane, 3)
    # The islands take turns on the lane of an absent third island.
    own = [(lane, 4 * k) for k in range(28)]
    lent = [(2, 80 + 8 * k + 4 * lane) for k in range(3)]
    for step, place in enumerate(own + lent, start=1):
      got.lane, got.position = want.lane, want.position = place
      np.testing.assert_equal(next(got), next(want))
      trained = step * OPTIONS.batch * SEQUENCE * 4
      assert sum(store.downloads) <= 1.5 * trained
      if step == 16:
        warm = len(store.downloads)
    # After the warm-up, the island's own lane is fetched in blocks.
    assert len(store.downloads) - warm < 0.5 * (step - 16) * OPTIONS.batch
    assert sum(store.downloads) >= trained


def test_processes_share_downloads_and_a_missing_shard_is_named(
  bucket, tmp_path
):
  store, _, distant = bucket
  first = take(batches([part(distant, tmp_path / 'cache')]), 2)
  store.downloads.clear()
  again = take(batches([part(distant, tmp_path / 'cache')]), 2)
  np.testing.assert_array_equal(again, first)
  assert not store.downloads
  missing = dataclasses.replace(distant, root=f'{store.url}/missing')
  with pytest.raises(UserError, match=r'missing/\d+.bin.*FileNotFound'):
    next(batches([part(missing, tmp_path / 'cache')]))


def test_added_lanes_continue_the_order_of_the_first_ones(tmp_path):
  parts = [
    part(write(tmp_path / name, 8000, first), tmp_path)
    for name, first in (('a', 0), ('b', 10**5))
  ]

  def starts(lanes, lane, begin, count, options=OPTIONS):
    lease = Lease(lane, lanes, begin, begin + count)
    made = mixture.TrainingBatches(parts, options, lease, 0)
    return [int(row[0]) for x in made for row in x['tokens']]

  grown = dataclasses.replace(OPTIONS, first_shards=2)
  later = [starts(4, k, 20, 40, grown) for k in range(4)]
  unchanged = [starts(2, k, 40, 80) for k in range(2)]
  assert sorted(itertools.chain(*later)) == sorted(itertools.chain(*unchanged))
  for lane in later:  # Each has both sources.
    assert 10 <= sum(x >= 10**5 for x in lane) <= 30
