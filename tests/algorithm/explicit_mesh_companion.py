"""Shards the island axis over an explicit mesh of four devices."""

import jax
import numpy as np
import optax

from diloco_jax import algorithm
from tests.algorithm import transformation_test as own


def main():
  params = {'w': np.tile(np.arange(32, dtype='f').reshape(1, 4, 8), (4, 1, 1))}
  masks = {'present': np.array([True, False, True, True])}
  tx = algorithm.diloco(optax.sgd(0.1), own.OUTER, 2, upload='int4')
  expected = own._descend(tx, jax.device_put(params), 4, lambda _: masks)
  with jax.set_mesh(jax.make_mesh((2, 2), ('island', 'fsdp'))):
    placed = jax.device_put(params, jax.P('island', 'fsdp'))
    found = own._descend(tx, placed, 4, lambda _: masks)
  np.testing.assert_allclose(
    found.global_params['w'], expected.global_params['w'], atol=1e-5
  )


if __name__ == '__main__':
  main()
