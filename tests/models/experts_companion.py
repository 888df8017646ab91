"""Compares both ways of routing on meshes of eight CPU devices with one device."""

import math
import re
from unittest import mock

import jax

jax.config.update('jax_num_cpu_devices', 8)

from flax import nnx  # noqa: E402
import numpy as np  # noqa: E402

from diloco_jax.models import experts  # noqa: E402
from diloco_jax.models import placement  # noqa: E402
from diloco_jax.models.options import ModelOptions  # noqa: E402
from diloco_jax.training import sharding  # noqa: E402

RULES = {
  'router': ('fsdp', None),
  'gate|up': ('expert', 'fsdp', 'tensor'),
  'down': ('expert', 'tensor', 'fsdp'),
}
MESHES = (
  {'data': 8},
  {'data': 1, 'expert': 8},
  {'data': 1, 'fsdp': 4, 'expert': 2},
  {'data': 2, 'tensor': 2, 'expert': 2},
)
X = np.random.default_rng(0).normal(size=(8, 128, 16)).astype('f')
# Some choices are dropped, and some places stay free.
OPTIONS = ModelOptions(width=16, mlp_size=8, depth=1, experts=8, capacity=1.0)
GRAPH, STATE = nnx.split(experts.Experts(OPTIONS, nnx.Rngs(0)))
PARAMS = nnx.to_pure_dict(STATE)


def gradients(devices, on_tpu, **sizes):
  mesh = sharding.make_mesh(sharding.MeshOptions(**sizes), devices)
  where = (
    sharding.param_shardings(PARAMS, mesh, RULES),
    sharding.batch_sharding(mesh),
  )

  def loss(params, x):
    y, balance = nnx.merge(GRAPH, params)(x)
    return (y * X).sum() + balance, y

  function = jax.grad(loss, (0, 1), has_aux=True)
  with (
    jax.set_mesh(mesh),
    mock.patch.object(placement, 'is_on_tpu', return_value=on_tpu),
  ):
    arguments = jax.device_put((PARAMS, X), where)
    jitted = jax.jit(function, out_shardings=(where, where[1]))
    compiled = jitted.lower(*arguments).compile()
    return jax.device_get(compiled(*arguments)), compiled.as_text()


def main():
  expected, _ = gradients(jax.devices()[:1], on_tpu=True)
  for sizes in MESHES:
    for on_tpu in False, True:
      found, text = gradients(jax.devices(), on_tpu, **sizes)
      for x, y in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        assert np.linalg.norm(x - y) <= 1e-5 * np.linalg.norm(y), sizes
      assert (' all-to-all(' in text) == ('expert' in sizes), sizes
      # Nothing as large as two devices' rows is gathered, except that the CPU
      # compiler cannot partition `top_k`, and gathers the softmax before it.
      text = re.sub(r'.*jvp\(\)/(top_k|div)".*', '', text)
      for shape in re.findall(r'f32\[([\d,]+)\]\S* all-gather\(', text):
        assert math.prod(map(int, shape.split(','))) < X.size / 4, (
          sizes,
          shape,
        )


if __name__ == '__main__':
  main()
