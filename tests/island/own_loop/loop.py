"""One training loop in many placements: loop.py PLACEMENT DIR INDEX [PORT RANK].

The loss is quadratic, so that NumPy can follow it exactly.
"""

import json
import os
import pathlib
import sys
import time

from flax import jax_utils
import jax
import jax.numpy as jnp
import numpy as np

import diloco_jax

RATE, MOMENTUM = 0.02, 0.5
SHAPES = {'a': (4, 128), 'b': (8,), 'layers': (4, 8, 64)}


def drawn(seed):
  rng = np.random.default_rng(seed)
  return {k: rng.normal(size=x).astype('f') for k, x in SHAPES.items()}


def update(params, trace, target):
  trace = {k: MOMENTUM * trace[k] + params[k] - target[k] for k in params}
  return {k: params[k] - RATE * trace[k] for k in params}, trace


def connect(folder, params, timeout_s=300, **more):
  while not (folder / 'syncer.address').exists():
    time.sleep(0.05)
  paths = [folder, *sorted(folder.glob('shards/[0-9]'))]
  address = ','.join((x / 'syncer.address').read_text() for x in paths)
  token = (folder / 'token').read_text()
  return diloco_jax.connect(
    address, params, token=token, timeout_s=timeout_s, **more
  )


def placed(kind, target):
  """Returns how to place a tree, the step, and a batch of ones."""

  def step(carry, batch, mean=lambda x: x):
    one = mean(batch.mean())
    carry = update(*carry, {k: one * x for k, x in target.items()})
    return carry, 10 + one

  def mapped(carry, batch):
    return step(carry, batch, lambda x: jax.lax.pmean(x, 'd'))

  def on(where):
    return lambda tree: jax.tree.map(
      lambda x: jax.make_array_from_callback(x.shape, where, x.__getitem__),
      tree,
    )

  def loose(tree):
    return jax.tree.map(jnp.array, tree)

  types = jax.sharding.AxisType
  mesh = jax.make_mesh(
    (jax.device_count(),),
    ('d',),
    (types.Explicit if kind == 'explicit' else types.Auto,),
  )
  rows, whole = (jax.NamedSharding(mesh, x) for x in (jax.P('d'), jax.P()))
  local, batch = (
    np.ones(jax.local_device_count(), 'f'),
    on(rows)(np.ones(4, 'f')),
  )
  plain = jax.jit(step, donate_argnums=0)
  fsdp = jax.jit(step, out_shardings=(rows, whole), donate_argnums=0)
  if kind in ('explicit', 'set_mesh'):
    jax.set_mesh(mesh)
  shard_map = jax.shard_map(
    mapped, mesh=mesh, in_specs=(jax.P(), jax.P('d')), out_specs=jax.P()
  )
  return {
    'numpy': (lambda x: x, lambda *x: jax.device_get(step(*x)), local),
    'uncommitted': (loose, plain, local),
    'sharded_batch': (loose, plain, batch),
    'sharded_by_the_step': (loose, fsdp, batch),
    'fsdp': (on(rows), fsdp, batch),
    'set_mesh': (on(rows), fsdp, batch),
    'explicit': (on(rows), plain, batch),
    'shard_map': (on(whole), jax.jit(shard_map, donate_argnums=0), batch),
    'pmap': (
      jax_utils.replicate,
      jax.pmap(mapped, 'd', donate_argnums=0),
      local,
    ),
    'pmap_broadcast': (
      loose,
      jax.pmap(mapped, 'd', in_axes=(None, 0), out_axes=None),
      local,
    ),
  }[kind]


def placement(tree):
  return [
    (x.shape, getattr(x, 'committed', False) and x.sharding)
    for x in jax.tree.leaves(tree)
  ]


def train(kind, folder, index, pause_s=0.0):
  place, step, batch = placed(kind, drawn(1 + index))
  params, trace = place((drawn(0), jax.tree.map(np.zeros_like, drawn(0))))
  island = connect(folder, params, extra=trace, index=index)
  assert placement((island.params, island.extra)) == placement((params, trace))
  print(json.dumps([island.entry, island.global_step]), flush=True)
  params, trace = island.params, island.extra
  rng = np.random.default_rng(index)
  while not island.should_stop:
    # Without noise, a lone island converges, and any other is an outlier.
    noise = rng.normal() if pause_s else 0.0
    (params, trace), loss = step((params, trace), batch + noise)
    before = placement(params)
    params = island.step(
      params, tokens=4, loss=loss, extra=trace, state={'b': trace['b']}
    )
    assert placement(params) == before
    if kind == 'pmap':
      assert not any(np.ptp(np.array(x), axis=0).any() for x in params.values())
    time.sleep(pause_s)
  island.close()
  assert island.stop_reason in ('finished', 'stopped'), island.stop_reason


def initialize(port=None, rank=None):
  """Gives the process two devices and, with a port, a partner."""
  jax.config.update('jax_num_cpu_devices', 2)
  if port:
    where = f'127.0.0.1:{port}'
    jax.distributed.initialize(
      where,
      2,
      int(rank),
      cluster_detection_method='deactivate',
      coordinator_bind_address=where,
    )


if __name__ == '__main__':
  initialize(*sys.argv[4:])
  train(
    sys.argv[1],
    pathlib.Path(sys.argv[2]),
    int(sys.argv[3]),
    float(os.environ.get('PAUSE_S', '0')),
  )
