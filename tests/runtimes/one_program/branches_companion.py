"""An optimizer's rare branch on eight CPU devices, with real decompositions."""

import jax

jax.config.update('jax_num_cpu_devices', 8)

import jax.numpy as jnp  # noqa: E402
import numpy as np  # noqa: E402

from diloco_jax.runtimes.one_program import island_map  # noqa: E402
from diloco_jax.training import sharding  # noqa: E402


def update(grads, count, root, *, value):
  def renewed():
    values, vectors = jnp.linalg.eigh(grads @ grads.T + jnp.eye(8))
    q, _ = jnp.linalg.qr(vectors[:, jnp.argsort(-values)])
    return (q * jnp.sort(values)[None, ::-1] ** -0.25) @ q.T

  root = jax.lax.cond(count % 10 == 0, renewed, lambda: root)
  return value * root @ grads, root


def main():
  rng = np.random.default_rng(0)
  grads, roots = rng.normal(size=(2, 4, 8, 8)).astype('f')
  counts, values = np.int32([10, 9, 3, 20]), np.float32([1, 2, 3, 4])
  expected = jax.vmap(update)(grads, counts, roots, value=values)
  for sizes in {'data': 8}, {'fsdp': 2}, {'data': 1, 'fsdp': 2, 'tensor': 2}:
    options = sharding.MeshOptions(**sizes)
    mesh = sharding.make_program_mesh(options, 4, jax.devices())
    where = jax.NamedSharding(mesh, jax.P(sharding.ISLAND, 'fsdp', 'tensor'))
    arguments = (
      jax.device_put(grads, where),
      counts,
      jax.device_put(roots, where),
    )
    mapped = jax.jit(island_map.over_islands(mesh, update))
    compiled = mapped.lower(*arguments, value=values).compile()
    assert ' conditional(' in compiled.as_text()
    found = compiled(*arguments, value=values)
    np.testing.assert_allclose(found, expected, atol=1e-4)


if __name__ == '__main__':
  main()
