"""Exchanges fragments on a sharded island, and on the host for comparison.

`device_codec_test.py` runs it with four CPU devices: in one process, or as
`RANK COORDINATOR` in two.
"""

import sys
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import device_codec
from diloco_jax.island.follower import Follower
from diloco_jax.island.multihost import group
from diloco_jax.protocol import messages as m
from diloco_jax.roles import multihost
from diloco_jax.roles import process
from diloco_jax.storage import named
from diloco_jax.training import sharding
from diloco_jax.transport import base as transport
from tests.island.exchanges import Fragments
from tests.island.exchanges import ShardedFragments

# Blocks of 256 values cross the shards of `columns`, and `odd` divides by nothing.
SPECS = {
  'columns': ((16, 128), ('tensor', 'fsdp')),
  'rows': ((64, 64), ('fsdp', None)),
  'copied': ((32, 32), ()),
  'odd': ((7, 50), (None, 'fsdp')),
  'scalar': ((), ()),
}


class Signs:
  """A user's codec."""

  def encode(self, x):
    return x > 0, jnp.max(jnp.abs(x)) / 4

  def decode(self, arrays, shape):
    return jnp.where(arrays[0], arrays[1], -arrays[1])


OWN = A.custom_codec('signs', Signs())
# Upload, download, adoption, error feedback and offloading.
CASES = (
  ('int4', 'int4', 'rebase', False, False),
  ('int8', 'f32', 'overwrite', True, True),
  ('bf16', 'fp4_e3m0', 'blend', False, False),
  (OWN, OWN, 'rebase', False, False),
)


def drawn(seed, scale=1.0):
  rng = np.random.default_rng(seed)
  return {
    k: np.float32(scale * rng.normal(size=x[0])) for k, x in SPECS.items()
  }


def payload_of(values, codec):
  encoded = A.encode({k: np.asarray(x) for k, x in values.items()}, codec)
  return encoded, transport.Payload(A.codec_name(codec), A.to_buffers(encoded))


def exchange(fragments, put, read, mode):
  """Returns what an island sends and holds in three rounds after a restore."""
  theta = {k: np.asarray(x) for k, x in drawn(0).items()}
  fragments.take_up([theta])
  found = []
  for k in range(1, 4):
    capture, version = m.CaptureId(1, k), m.Version(1, k)
    params = fragments.capture(put(drawn(k)), 0, capture)
    sent, healthy = fragments.delta(capture)
    assert healthy
    specs = fragments.partition.specs(0)
    found.append(
      A.decode(A.from_buffers(specs, fragments.upload, sent.buffers))
    )
    # The second version arrives whole, as after a missed broadcast.
    if k == 2 or not A.quantizes(fragments.download):
      theta = {name: np.asarray(x) for name, x in drawn(10 + k).items()}
      _, payload = payload_of(theta, 'f32')
    else:
      step, payload = payload_of(drawn(10 + k, 0.1), fragments.download)
      theta = A.stepped(theta, step)
    assert not fragments.start_stage(
      0, version, 'wrong', mode, capture, payload
    )()
    assert fragments.start_stage(
      0, version, A.tree_digest(theta), mode, capture, payload
    )()
    fragments.forget(capture)  # The machine may do so before the adoption.
    found.append(read(fragments.adopt(params, 0, version)))
    assert A.tree_digest(fragments.anchors[0]) == A.tree_digest(theta)
  found.append(read(fragments.adopt(put(drawn(4)), 0, None)))
  broken = drawn(5)
  broken['columns'][-1, -1] = np.nan
  fragments.capture(put(broken), 0, m.CaptureId(1, 9))
  assert not fragments.delta(m.CaptureId(1, 9))[1]
  return found


def check_traffic(fragments, params):
  """After the first capture, no float32 tensor passes through the host."""
  capture, version = m.CaptureId(2, 1), m.Version(2, 1)
  step, payload = payload_of(drawn(20, 0.1), 'int4')
  digest = A.tree_digest(A.stepped(fragments.anchors[0], step))
  peers = fragments.strategy._peers
  with (
    mock.patch.object(peers, 'give', wraps=peers.give) as give,
    mock.patch.object(peers, 'fetch', wraps=peers.fetch) as fetch,
  ):
    params = fragments.capture(params, 0, capture)
    fragments.delta(capture)
    assert fragments.start_stage(
      0, version, digest, 'rebase', capture, payload
    )()
    fragments.adopt(params, 0, version)
  down = sum(
    x.nbytes for call in give.mock_calls for x in call.args[0].values()
  )
  up = sum(call.args[2].nbytes for call in fetch.mock_calls)
  assert up == down == step.nbytes, (up, down, step.nbytes)


def check_copies(params):
  """An accelerator's copy is in host memory, and holds each value once."""
  tree = {'params': params, 'key': jax.random.key(0), 'step': 3}
  leaves = jax.tree.leaves(params)
  with mock.patch.object(named, '_has_own_memory', return_value=True):
    text = named._copy_program(leaves).lower(leaves).as_text()
    assert text.count('memory_kind = "pinned_host"') == len(leaves), text
    named._copier.cache_clear()
    copied = named.copy(tree)
  for name, x in copied['params'].items():
    assert x.sharding.memory_kind == 'pinned_host', name
    for shard in x.addressable_shards:
      np.testing.assert_array_equal(shard.data, drawn(1)[name][shard.index])
  assert copied['params']['copied'].addressable_data(0).shape == (8, 32)


def main():
  peers = group.ALONE
  if len(sys.argv) > 1:
    peers = multihost.gather(
      multihost.Seat(int(sys.argv[1]), 2, sys.argv[2]), 't'
    )
  mesh = sharding.make_mesh(sharding.MeshOptions(fsdp=2, tensor=2))
  where = {k: jax.NamedSharding(mesh, jax.P(*x[1])) for k, x in SPECS.items()}
  like = {k: jax.ShapeDtypeStruct(x[0], 'float32') for k, x in SPECS.items()}
  partition = A.partition(like, 1)

  def place(values):
    return sharding.put(values, like, where)

  def read(params):
    number = peers.order(group.COPY, params=True)
    names = {f'params/{k}': x for k, x in params.items()}
    return {k[7:]: x for k, x in peers.take(number, names).items()}

  check_copies(place(drawn(1)))
  follower = None
  for upload, download, mode, feeds_back, offload in CASES:
    settings = dict(upload=upload, download=download, error_feedback=feeds_back)
    assert device_codec.applies(where, upload, download)
    codec = device_codec.DeviceCodec(partition, 0.5, where, offload, **settings)
    params = place(drawn(1))
    if isinstance(peers, group.Link):
      follower = Follower(
        peers,
        codec,
        params=params,
        extra=None,
        put=place,
        on_lost=multihost.on_lost,
      )
      follower.join()
      assert len(follower._kept._items) <= 4  # Older tickets have been dropped.
      return
    fragments = ShardedFragments(partition, codec, peers)
    fragments.warm_up(params)
    put = group.putter(peers, place, where)
    got = exchange(fragments, put, read, mode)
    on_host = Fragments(partition, alpha=0.5, **settings)
    with jax.default_device(jax.local_devices()[0]):
      wanted = exchange(on_host, jax.device_put, jax.device_get, mode)
    jax.tree.map(
      lambda x, y: np.testing.assert_allclose(x, y, rtol=0, atol=1e-6),
      got,
      wanted,
    )
    if upload == 'int4':
      check_traffic(fragments, put(drawn(6)))
    if not peers.is_alone:
      peers.order(group.STOP, reason='finished')
      return


if __name__ == '__main__':
  with process.ending_at_once():
    main()
