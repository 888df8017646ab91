"""A module gets the parameters that Flax's own random streams would give it."""

from flax import nnx
import jax
import numpy as np
import pytest

from diloco_jax.tasks.flax_module import FlaxModule

pytestmark = pytest.mark.integration


class Drawn(nnx.Module):
  def __init__(self, rngs):
    def draw(rngs):
      return jax.random.bits(rngs.params())

    self.first = nnx.Param(draw(rngs))
    self.forked = nnx.Param(draw(rngs.fork()))
    self.stacked = nnx.Param(nnx.split_rngs(splits=3)(nnx.vmap(draw))(rngs))
    self.last = nnx.Param(draw(rngs))


def test_the_keys_are_those_of_flax():
  key, module = jax.random.key(7), FlaxModule(Drawn)
  wanted = nnx.to_pure_dict(nnx.state(Drawn(nnx.Rngs(params=key))))
  for init in module.init, jax.jit(module.init):
    np.testing.assert_equal(*jax.device_get((init(key)[0], wanted)))
