"""An island's fragments and the syncer's store, codec by codec."""

import pathlib
import re

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import algorithm as A
from diloco_jax.algorithm.exchange import Arithmetic
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange import views
from diloco_jax.island.exchange.moving import on_host
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import BLEND
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.syncer import inspection
from diloco_jax.syncer import snapshots
from diloco_jax.syncer.store import Store
from diloco_jax.transport.base import Payload
from tests.island.exchanges import Fragments

SHAPES = {'w': (40, 30), 'b': (30,)}
LOSSY = ('int8', 'int4', 'fp4_e3m0')


def values(seed):
  rng = np.random.default_rng(seed)
  return {k: np.float32(rng.normal(size=shape)) for k, shape in SHAPES.items()}


def partition():
  return A.partition(
    {k: jax.ShapeDtypeStruct(s, np.float32) for k, s in SHAPES.items()}, 1
  )


class Pair:
  """One island and the syncer, with one fragment; μ = 0 and η = 1."""

  def __init__(
    self,
    upload='f32',
    download='f32',
    feedback=False,
    offload=False,
    adopt=REBASE,
  ):
    self.store = Store(
      partition(),
      A.outer_optimizer(1.0, 0.0),
      rule='mean',
      islands=1,
      upload=upload,
      download=download,
    )
    self.fragments = Fragments(
      partition(),
      alpha=0.0,
      upload=upload,
      download=download,
      error_feedback=feedback,
      shardings={k: jax.device_put(0).sharding for k in SHAPES},
      offload=offload,
      adopt=adopt,
    )
    self.store.seed([values(0)])
    self.version = m.Version(1, 0)
    self.sent = self.store.broadcast(0)
    self.params = jax.tree.map(jnp.asarray, values(0))
    self.captures = 0
    self.adopt(OVERWRITE, None)

  def adopt(self, mode, capture, held=None):
    payload = self.sent.for_base(held)
    ok = self.fragments.stage(
      0, self.version, self.sent.digest, mode, capture, payload
    )
    if ok:
      # The machine drops the capture before it hands out the step plan.
      if capture is not None:
        self.fragments.forget(capture)
      self.params = self.fragments.adopt(self.params, 0, self.version)
    return ok

  def contribute(self):
    self.captures += 1
    capture = m.CaptureId(1, self.captures)
    self.fragments.capture(self.params, 0, capture)
    payload, healthy = self.fragments.delta(capture)
    assert healthy
    return capture, self.store.decode(0, payload, self.store.upload)

  def merge(self, delta):
    held = self.version
    self.store.merge(0, [delta], [1.0])
    self.version = m.Version(1, held.merges + 1)
    self.sent = self.store.broadcast(0, held)
    return held

  def theta(self):
    return self.store.parameters(values(0))

  def train(self, seed, size=0.01):
    self.params = {
      k: x + size * values(seed)[k] for k, x in self.params.items()
    }


def distance(one, two):
  return max(float(np.max(np.abs(one[k] - two[k]))) for k in SHAPES)


class WarmUpTest(absltest.TestCase):
  @pytest.mark.integration
  def test_a_round_compiles_nothing_on_the_island(self):
    pair = Pair(upload='int4', download='int8')
    pair.params = jax.device_put(pair.params, jax.devices()[0])
    jax.clear_caches()
    pair.fragments.warm_up(pair.params)
    pair.store.warm_up(1)
    with self.assertLogs('jax', 'WARNING') as logs, jax.log_compiles():
      capture, delta = pair.contribute()
      self.assertTrue(pair.adopt(REBASE, capture, pair.merge(delta)))
      jax.jit(lambda: 0, inline=False)()  # This one must be seen.
    compiled = [x for x in logs.output if 'Finished XLA compilation' in x]
    self.assertNotEmpty(compiled)
    self.assertEmpty(
      [x for x in compiled if re.search('_(send|receive)|code', x)]
    )

  def test_equal_fragments_share_their_programs(self):
    host = {f'layer_{k}': np.full((4, 3), k, np.float32) for k in range(4)}
    fragments = Fragments(A.partition(host, 4))
    self.assertLen(set(fragments.devices.boundary.programs_of()), 1)


class SlicingTest(parameterized.TestCase):
  @parameterized.named_parameters(
    ('one_slice_each', 16, 8), ('several_slices', 16, 3), ('uneven', 13, 4)
  )
  def test_each_fragment_sends_and_adopts_its_own_elements(self, layers, count):
    rng = np.random.default_rng(0)
    host = {'layers': {'w': rng.standard_normal((layers, 8, 32), np.float32)}}
    partition = A.partition(host, count, split=True)
    params = jax.tree.map(jnp.array, host)
    shardings = jax.tree.map(lambda x: x.sharding, params)
    fragments = Fragments(partition, shardings=shardings)
    anchors = [partition.take(host, p) for p in range(count)]
    fragments.take_up([jax.tree.map(lambda x: 3 * x, x) for x in anchors])
    for p, values in enumerate(anchors):
      fragments.capture(params, p, m.CaptureId(1, p))
      sent = b''.join(fragments.delta(m.CaptureId(1, p))[0].buffers)
      wanted = np.concatenate([2 * x.ravel() for x in values.values()])
      np.testing.assert_allclose(np.frombuffer(sent, np.float32), wanted, 1e-6)
      theta = jax.tree.map(lambda x: 4 * x, values)
      payload = Payload('f32', A.to_buffers(A.encode(theta, 'f32')))
      version, digest = m.Version(1, 1), A.tree_digest(theta)
      self.assertTrue(
        fragments.stage(p, version, digest, REBASE, None, payload)
      )
      params = fragments.adopt(params, p, version)
    np.testing.assert_allclose(
      params['layers']['w'], 2 * host['layers']['w'], 1e-5
    )
    shapes = {tuple(x.shape for x in values.values()) for values in anchors}
    self.assertLen(set(fragments.devices.boundary.programs_of()), len(shapes))


class ShardingTest(absltest.TestCase):
  def test_a_message_whose_rows_do_not_divide_stays_sharded(self):
    mesh = jax.sharding.AbstractMesh((4,), ('fsdp',))
    where = jax.NamedSharding(mesh, jax.P(None, 'fsdp'))
    params = {'w': jax.ShapeDtypeStruct((6, 1024), np.float32)}
    location = views.Location(A.partition(params, 1), 0, {'w': where})
    made = programs.of(programs.Design(Arithmetic(REBASE), 'bf16'), location)
    for kind in programs.WIRE, programs.BROADCAST:
      self.assertEqual(
        [x.sharding for x in made.shapes[kind].values()], [where]
      )


class CaptureTest(parameterized.TestCase):
  @parameterized.parameters(jnp.float32, jnp.bfloat16)
  def test_a_capture_outlives_the_step_that_donates_its_source(self, dtype):
    params = {'w': jnp.arange(6, dtype=dtype), 'scale': jnp.ones((), dtype)}
    fragments = Fragments(A.partition(params, 1))
    fragments.take_up(
      [{k: np.zeros(x.shape, np.float32) for k, x in params.items()}]
    )
    fragments.capture(params, 0, m.CaptureId(1, 1))
    jax.jit(lambda x: jax.tree.map(jnp.negative, x), donate_argnums=0)(params)
    self.assertTrue(params['w'].is_deleted())
    scale, w = fragments.delta(m.CaptureId(1, 1))[0].buffers
    self.assertEqual(w.view(np.float32).tolist(), [-k for k in range(6)])
    self.assertEqual(scale.view(np.float32).tolist(), [-1])


class UploadTest(parameterized.TestCase):
  @parameterized.parameters(*LOSSY)
  def test_rebase_keeps_what_the_codec_loses(self, codec):
    """Every step stays in the parameters, and enters Θ in the end."""
    pair = Pair(upload=codec)
    expected = values(0)
    for seed in range(1, 6):
      pair.train(seed)
      for k in SHAPES:
        expected[k] = expected[k] + np.float32(0.01) * values(seed)[k]
      capture, delta = pair.contribute()
      held = pair.merge(delta)
      self.assertTrue(pair.adopt(REBASE, capture, held))
      self.assertLess(distance(pair.params, expected), 1e-5)
    for _ in range(8):  # without a step: what is left comes in
      capture, delta = pair.contribute()
      held = pair.merge(delta)
      self.assertTrue(pair.adopt(REBASE, capture, held))
    self.assertLess(distance(pair.theta(), expected), 1e-4)

  def test_overwrite_needs_error_feedback(self):
    """Steps too small for the codec are lost, or add up until they are not."""
    left = {}
    for feedback in (False, True):
      pair = Pair(upload='int4', feedback=feedback, adopt=OVERWRITE)
      start = pair.theta()
      for _ in range(20):
        w = np.full((40, 30), 0.01, np.float32)
        w[::2] = 0.0004  # a 25th of its neighbour: 0 in four bits
        pair.params = {'w': pair.params['w'] + w, 'b': pair.params['b']}
        capture, delta = pair.contribute()
        held = pair.merge(delta)
        self.assertTrue(pair.adopt(OVERWRITE, capture, held))
      moved = pair.theta()['w'] - start['w']
      left[feedback] = float(np.mean(moved[::2])) / (20 * 0.0004)
    self.assertLess(left[False], 0.01)
    self.assertBetween(left[True], 0.8, 1.2)

  def test_what_was_not_merged_is_not_fed_back(self):
    pair = Pair(upload='int4', feedback=True)
    pair.train(1)
    first, one = pair.contribute()
    pair.fragments.forget(first)  # refused, say
    _, two = pair.contribute()
    for k in SHAPES:
      np.testing.assert_array_equal(one[k], two[k])

  @parameterized.parameters(*LOSSY)
  @pytest.mark.integration
  def test_no_number_is_seen_on_both_sides(self, codec):
    pair = Pair(upload=codec)
    pair.params['w'] = pair.params['w'].at[3, 4].set(jnp.nan)
    capture = m.CaptureId(1, 1)
    pair.fragments.capture(pair.params, 0, capture)
    payload, healthy = pair.fragments.delta(capture)
    self.assertFalse(healthy)
    self.assertEqual(
      inspection.inspect(pair.store, 0, payload).reason, 'nonfinite'
    )


class DownloadTest(parameterized.TestCase):
  @parameterized.parameters(*LOSSY)
  def test_steps_follow_the_parameters(self, codec):
    """Few bits a broadcast, and never further off than the last step's loss."""
    pair = Pair(download=codec)
    whole = pair.sent.whole.nbytes
    for seed in range(1, 30):
      pair.train(seed)
      capture, delta = pair.contribute()
      held = pair.merge(delta)
      self.assertLess(pair.sent.for_base(held).nbytes, 0.3 * whole)
      self.assertTrue(pair.adopt(OVERWRITE, capture, held))
      off = distance(pair.params, pair.theta())
      self.assertLess(off, 0.02)
    self.assertGreater(distance(pair.theta(), values(0)), 0.1)

  def test_who_missed_a_version_gets_the_value_whole(self):
    pair = Pair(download='int4')
    zero = {k: 0.01 * values(9)[k] for k in SHAPES}
    held = pair.version
    pair.merge(zero)
    pair.merge(zero)
    self.assertEqual(pair.sent.for_base(held).kind, 'f32')
    self.assertTrue(pair.adopt(OVERWRITE, None, held))

  def test_a_step_from_another_value_is_refused(self):
    pair = Pair(download='int4')
    zero = {k: 0.01 * values(9)[k] for k in SHAPES}
    pair.merge(zero)
    held = pair.merge(zero)  # which the island never got
    self.assertEqual(pair.sent.for_base(held).kind, 'int4')
    self.assertFalse(pair.adopt(OVERWRITE, None, held))

  def test_an_island_without_a_value_refuses_a_step(self):
    pair = Pair(download='int4')
    held = pair.merge({k: 0.01 * values(9)[k] for k in SHAPES})
    pair.fragments.fragments[0].anchor = None
    self.assertFalse(pair.adopt(OVERWRITE, None, held))

  @parameterized.parameters('f32', 'bf16', 'int4')
  def test_a_syncer_that_comes_back_knows_what_islands_hold(self, codec):
    pair = Pair(download=codec)
    for seed in range(1, 4):
      held = pair.merge({k: 0.01 * values(seed)[k] for k in SHAPES})
    folder = pathlib.Path(self.create_tempdir().full_path)
    checkpoints = Checkpoints(folder, owner={}, keep=1, on_skip=self.fail)
    told = pair.store.told_digest(0)
    self.assertTrue(
      snapshots.save(checkpoints, ((pair.version, told),), pair.store.copies())
    )
    saved = next(checkpoints.usable(snapshots.verified))
    later = Pair(download=codec).store
    theta, outer, there = saved.pieces[0]
    later.put_back(0, theta, outer, there)
    self.assertEqual(later.broadcast(0).digest, pair.sent.digest)
    self.assertEqual(later.broadcast(0).digest_f32, pair.sent.digest_f32)
    # And the next step begins at that value.
    for store in (pair.store, later):
      store.merge(0, [values(5)], [1.0])
    self.assertEqual(
      later.broadcast(0, held).digest, pair.store.broadcast(0, held).digest
    )


class OffloadTest(parameterized.TestCase):
  @parameterized.product(codec=('f32', 'int4'), mode=(OVERWRITE, BLEND, REBASE))
  def test_it_changes_no_bit(self, codec, mode):
    """Nor where anchors come back from a checkpoint, or are put back."""
    results = []
    for offload in (False, True):
      pair = Pair(upload=codec, download=codec, offload=offload, adopt=mode)
      for seed in range(1, 4):
        pair.train(seed)
        capture, delta = pair.contribute()
        held = pair.merge(delta)
        self.assertTrue(pair.adopt(mode, capture, held))
        pair.fragments.take_up([on_host(pair.fragments.anchors[0])])
      kinds = {
        x.sharding.memory_kind for x in pair.fragments.anchors[0].values()
      }
      self.assertEqual(kinds, {'pinned_host' if offload else 'device'})
      again = pair.fragments.adopt(pair.params, 0, None)
      kept = on_host(pair.fragments.anchors[0])
      results.append((on_host(pair.params), on_host(again), kept))
    jax.tree.map(np.testing.assert_array_equal, *results)
    self.assertGreater(distance(results[0][0], values(0)), 0)


if __name__ == '__main__':
  absltest.main()
