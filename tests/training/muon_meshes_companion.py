"""Compares Muon on meshes of eight CPU devices with Optax's on one device."""

import collections
import re

import jax

jax.config.update('jax_num_cpu_devices', 8)

import jax.numpy as jnp  # noqa: E402
import numpy as np  # noqa: E402

from diloco_jax.algorithm import muon  # noqa: E402
from diloco_jax.runtimes.one_program import island_map  # noqa: E402
from diloco_jax.training import flops  # noqa: E402
from diloco_jax.training import sharding  # noqa: E402
from diloco_jax.training.inner_optimizer import InnerOptions  # noqa: E402
from diloco_jax.training.inner_optimizer import inner_optimizer  # noqa: E402

MUON = InnerOptions(optimizer='muon', weight_decay=0.1, lr=0.02, muon_lr=0.02)
TENSORS = {
  'embed': ((24, 16), ('tensor', 'fsdp')),
  'norm/scale': ((16,), (None,)),
  'a/up': ((16, 32), ('fsdp', 'tensor')),
  'a/down': ((32, 16), ('tensor', 'fsdp')),
  'a/square': ((16, 16), (('tensor', 'fsdp'), None)),
  'a/whole': ((16, 8), (None, None)),
  'stacked/up': ((3, 16, 32), (None, 'fsdp', 'tensor')),
  'split_layers/up': ((8, 8, 24), ('fsdp', None, 'tensor')),
  'experts/up': ((8, 16, 24), ('expert', 'fsdp', 'tensor')),
  'attention/query/kernel': ((16, 8, 4), ('fsdp', 'tensor', None)),
  'attention/out/kernel': ((8, 4, 16), ('tensor', None, 'fsdp')),
  'conv/kernel': ((3, 3, 8, 16), (None, None, 'fsdp', 'tensor')),
}
MESHES = (
  {'data': 8},
  {'data': 1, 'fsdp': 8},
  {'data': 1, 'tensor': 8},
  {'data': 1, 'expert': 8},
  {'data': 2, 'fsdp': 2, 'tensor': 2},
  {'data': 1, 'fsdp': 2, 'tensor': 2, 'expert': 2},
)


def drawn(seed, *islands):
  rng = np.random.default_rng(seed)
  return {
    name: rng.normal(size=(*islands, *shape)).astype('f')
    for name, (shape, _) in TENSORS.items()
  }


def shardings(mesh, *islands):
  return {
    name: jax.NamedSharding(mesh, jax.P(*islands, *spec))
    for name, (_, spec) in TENSORS.items()
  }


def placed(where, bf16=False, shapes=None):
  """Returns Muon as a trainer with these shardings calls it."""
  shapes = shapes or {name: shape for name, (shape, _) in TENSORS.items()}
  params = frozenset((k, shapes[k], x) for k, x in (where or {}).items())
  tx = inner_optimizer(MUON)

  def update(*arguments):
    with muon.hardware(muon.Hardware(bf16, params, sharding.AXES)):
      return tx.update(*arguments)

  return tx._replace(update=update)


def assert_close(found, expected):
  def compare(x, y):
    assert np.linalg.norm(x - y) <= 1e-5 * np.linalg.norm(y)

  jax.tree.map(compare, *jax.device_get((found, expected)))


def check(update, plain, state, where, *islands):
  """The second step also depends on the momentum and the bias correction."""
  params, expected_state = drawn(0, *islands), state
  for step in 1, 2:
    grads = drawn(step, *islands)
    expected, expected_state = plain(grads, expected_state, params)
    found, state = jax.device_get(
      update(jax.device_put(grads, where), state, jax.device_put(params, where))
    )
    assert_close((found, state), (expected, expected_state))


def check_cost():
  """Sixteen matrices, half of them transposed, make two for each device."""
  for sizes, collectives in (
    ({'data': 1, 'fsdp': 8}, {'all-to-all': 2}),
    ({'data': 8}, {'all-gather': 1}),
  ):
    mesh = sharding.make_mesh(sharding.MeshOptions(**sizes))
    shapes = {
      name: jax.ShapeDtypeStruct(
        shape, jnp.float32, sharding=jax.NamedSharding(mesh, spec)
      )
      for name, shape, spec in (
        ('up', (8, 16, 32), jax.P(None, 'fsdp')),
        ('down', (8, 32, 16), jax.P(None, None, 'fsdp')),
      )
    }
    where = {name: x.sharding for name, x in shapes.items()}
    tx = placed(where, shapes={name: x.shape for name, x in shapes.items()})
    traced = jax.jit(lambda x, tx=tx: tx.update(x, tx.init(x), x)[0]).trace(
      shapes
    )
    iteration = 2 * (2 * 16 * 16 * 32 + 16**3)
    assert flops.count(traced.jaxpr.jaxpr) == 16 * 5 * iteration
    text = traced.lower().compile().as_text()
    found = re.findall(r' (all-to-all|all-gather|collective-permute)\(', text)
    assert collections.Counter(found) == collectives, found


def check_bf16(exact):
  """The setting changes every matrix slightly, with and without a mesh."""
  params, grads = drawn(0), drawn(1)
  state = jax.device_get(inner_optimizer(MUON).init(params))
  expected = jax.device_get(exact(grads, state, params)[0])
  mesh = sharding.make_mesh(sharding.MeshOptions(**MESHES[-2]))
  for where in None, shardings(mesh):
    tx = placed(where, bf16=True)
    assert jax.tree.structure(tx.init(params)) == jax.tree.structure(state)
    found = jax.jit(tx.update)(jax.device_put(grads, where), state, params)[0]
    for name, x in jax.device_get(found).items():
      error = np.linalg.norm(x - expected[name]) / np.linalg.norm(x)
      assert error < 0.05, name
      assert (error < 1e-5) == (name in ('embed', 'norm/scale')), name


def main():
  plain = inner_optimizer(MUON)
  update = jax.jit(plain.update)
  for sizes in MESHES:
    where = shardings(sharding.make_mesh(sharding.MeshOptions(**sizes)))
    tx = placed(where)
    state = jax.device_get(plain.init(drawn(0)))
    assert jax.tree.structure(tx.init(drawn(0))) == jax.tree.structure(state)
    check(jax.jit(tx.update), update, state, where)

  without_matrices = {'embed': drawn(0)['embed']}
  tx = placed({'embed': where['embed']})
  jax.eval_shape(
    tx.update, without_matrices, tx.init(without_matrices), without_matrices
  )

  options = sharding.MeshOptions(data=2, fsdp=2)
  mesh = sharding.make_program_mesh(options, 4, jax.devices())
  tx = placed(shardings(mesh))
  check(
    jax.jit(island_map.over_islands(mesh, tx.update)),
    jax.jit(jax.vmap(plain.update)),
    jax.device_get(jax.vmap(plain.init)(drawn(0, 4))),
    shardings(mesh, sharding.ISLAND),
    4,
  )
  check_cost()
  check_bf16(update)


if __name__ == '__main__':
  main()
