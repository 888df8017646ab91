"""Times an expert layer's gradient on one device, with both ways of routing.

python -m experiments.benchmarks.step_cost.routing
"""

import functools
import timeit
from unittest import mock

from flax import nnx
import jax

from diloco_jax.models import experts
from diloco_jax.models import placement
from diloco_jax.models.options import ModelOptions

# The batch, the sequence length, the width and the number of experts.
SIZES = (8, 64, 64, 4), (1, 2048, 256, 32)


def seconds(size: tuple[int, int, int, int], *, by_products: bool) -> float:
  """Returns the shortest of 30 durations."""
  batch, length, width, count = size
  options = ModelOptions(width=width, mlp_size=width, experts=count)
  layer = experts.Experts(options, nnx.Rngs(0))
  graph, state = nnx.split(layer)
  x = jax.random.normal(jax.random.key(0), (batch, length, width))

  @jax.jit
  @functools.partial(jax.grad, argnums=(0, 1))
  def gradient(state: nnx.State, x: jax.Array) -> jax.Array:
    return (nnx.merge(graph, state)(x)[0] ** 2).sum()

  with mock.patch.object(placement, 'is_on_tpu', return_value=by_products):
    compiled = gradient.lower(state, x).compile()
  run = timeit.Timer(lambda: jax.block_until_ready(compiled(state, x)))
  return min(run.repeat(30, 1))


if __name__ == '__main__':
  for size in SIZES:
    by_index, by_products = (
      seconds(size, by_products=x) for x in (False, True)
    )
    print(
      f'{size}: {1e3 * by_index:.2f} ms by index, {1e3 * by_products:.2f} ms by products'
    )
