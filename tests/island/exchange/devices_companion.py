"""Exchanges fragments on a sharded island, and on one CPU device for comparison.

`devices_test.py` runs it with one or four CPU devices, or as `RANK COORDINATOR` in two
processes.
"""

import sys
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import moving
from diloco_jax.island.exchange.broadcasts import whole_codec
from diloco_jax.island.follower import Follower
from diloco_jax.island.multihost import group
from diloco_jax.protocol import messages as m
from diloco_jax.roles import multihost
from diloco_jax.roles import process
from diloco_jax.storage import named
from diloco_jax.training import sharding
from diloco_jax.transport import base as transport
from tests.island.exchanges import Fragments
from tests.island.exchanges import boundary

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
RULE = A.island_rules.error_feedback(0.5, 'rebase')
CASES = (
  dict(upload='int4', download='int4', adopt='rebase', error_feedback=True),
  dict(
    upload='int8',
    download='f32',
    adopt='overwrite',
    error_feedback=True,
    offload=True,
  ),
  dict(upload='bf16', download='fp4_e3m0', adopt='blend'),
  dict(upload='f32', download='f32', adopt='rebase'),
  dict(upload='int2', download='bf16', adopt='rebase', rule=RULE),
  dict(upload=A.compress.topk_codec(64, 2), download='int8', adopt='overwrite'),
  dict(upload=OWN, download=OWN, adopt='rebase'),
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
    fragments.capture(params := put(drawn(k)), 0, capture)
    sent, healthy = fragments.delta(capture)
    assert healthy
    specs = fragments.partition.specs(0)
    found.append(
      A.decode(A.from_buffers(specs, fragments.upload, sent.buffers))
    )
    # The second version arrives whole, as after a missed broadcast.
    if k == 2 or not A.quantizes(fragments.download):
      theta = {name: np.asarray(x) for name, x in drawn(10 + k).items()}
      whole, payload = payload_of(theta, whole_codec(fragments.download))
      theta = A.decode(whole)
    else:
      step, payload = payload_of(drawn(10 + k, 0.1), fragments.download)
      theta = A.stepped(theta, step)
    assert not fragments.stage(0, version, 'wrong', mode, capture, payload)
    assert fragments.stage(
      0, version, A.tree_digest(theta), mode, capture, payload
    )
    fragments.forget(capture)  # The machine may do so before the adoption.
    found.append(read(fragments.adopt(params, 0, version)))
    assert A.tree_digest(fragments.anchors[0]) == A.tree_digest(theta)
  saved = fragments.saved_memory()
  found.append({k: np.asarray(x) for k, x in saved.items()})
  found.append(read(fragments.adopt(put(drawn(4)), 0, None)))
  broken = drawn(5)
  broken['columns'][-1, -1] = np.nan
  fragments.capture(put(broken), 0, m.CaptureId(1, 9))
  assert not fragments.delta(m.CaptureId(1, 9))[1]
  return found


def check_traffic(fragments, params, mode):
  """Only the two messages of a period cross between the host and the devices."""
  capture, version = m.CaptureId(2, 1), m.Version(2, 1)
  step, payload = payload_of(drawn(20, 0.1), fragments.download)
  theta = A.decode(step)
  if A.quantizes(fragments.download):
    theta = A.stepped(fragments.anchors[0], step)
  digest, devices = A.tree_digest(theta), fragments.devices
  with (
    mock.patch.object(devices, 'give', wraps=devices.give) as give,
    mock.patch.object(devices, 'fetch', wraps=devices.fetch) as fetch,
  ):
    with jax.transfer_guard('disallow'):
      fragments.capture(params, 0, capture)
    sent, _ = fragments.delta(capture)
    assert fragments.stage(0, version, digest, mode, capture, payload)
    with jax.transfer_guard('disallow'):
      fragments.adopt(params, 0, version)
  down = sum(
    x.nbytes for call in give.mock_calls for x in call.args[1].values()
  )
  up = sum(held.arrays[key].nbytes for _, (held, key), _ in fetch.mock_calls)
  assert (up, down) == (sent.nbytes, step.nbytes), (up, down)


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
  side = 2 if jax.device_count() == 4 else 1
  mesh = sharding.make_mesh(sharding.MeshOptions(fsdp=side, tensor=side))
  where = {k: jax.NamedSharding(mesh, jax.P(*x[1])) for k, x in SPECS.items()}
  like = {k: jax.ShapeDtypeStruct(x[0], 'float32') for k, x in SPECS.items()}
  partition = A.partition(like, 1)

  def place(values):
    return sharding.put(values, like, where)

  def read(params):
    number = peers.order(group.COPY, params=True)
    names = {f'params/{k}': x for k, x in params.items()}
    return {k[7:]: x for k, x in peers.take(number, names).items()}

  if side > 1:
    check_copies(place(drawn(1)))
  follower = None
  for case in CASES:
    settings, mode = case | {'alpha': 0.5}, case['adopt']
    params = place(drawn(1))
    if isinstance(peers, group.Link):
      follower = Follower(
        peers,
        boundary(partition, shardings=where, **settings),
        params=params,
        extra=None,
        put=place,
        on_lost=multihost.on_lost,
      )
      follower.join()
      assert (
        len(follower._kept._items) <= 12
      )  # Older tickets have been dropped.
      return
    put = group.putter(peers, place, where)
    # A single CPU device then holds its own anchors, as an accelerator does.
    with mock.patch.object(moving, 'is_one_cpu', return_value=False):
      fragments = Fragments(partition, shardings=where, peers=peers, **settings)
      fragments.warm_up(params)
      got = exchange(fragments, put, read, mode)
      if not case.get('offload'):
        check_traffic(fragments, put(drawn(6)), mode)
    on_host = Fragments(partition, **settings)
    with jax.default_device(jax.local_devices()[0]):
      wanted = exchange(on_host, jax.device_put, jax.device_get, mode)
    jax.tree.map(
      lambda x, y: np.testing.assert_allclose(x, y, rtol=0, atol=2e-6),
      got,
      wanted,
    )
    if not peers.is_alone:
      peers.order(group.STOP, reason='finished')
      return


if __name__ == '__main__':
  with process.ending_at_once():
    main()
