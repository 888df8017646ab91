"""The forms of the step that only GPUs use compute what the others do."""

import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.models import placement
from diloco_jax.runs import assembly


@pytest.mark.parametrize(
  'settings', [{}, {'gemma_layers': True, 'scan': True, 'loss_chunk': 4}]
)
def test_the_loss_and_its_gradient_are_the_same(settings, monkeypatch):
  config = config_lib.default_config()
  config.model.update({'width': 16, 'depth': 1, 'heads': 2} | settings)
  task, key = assembly.make_task(config_lib.resolve(config)), jax.random.key(0)
  params, state = jax.jit(task.init)(key)
  batch = {'tokens': np.random.default_rng(0).integers(256, size=(2, 9))}
  results = []
  for is_on_gpu in False, True:
    monkeypatch.setattr(placement, 'is_on_gpu', lambda x=is_on_gpu: x)
    step = jax.value_and_grad(
      lambda x: task.loss(x, state, batch, key, True)[0]
    )
    traced = jax.jit(step).trace(params)
    assert ('_roll' in str(traced.jaxpr)) == is_on_gpu
    results.append(traced.lower().compile()(params))
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), *results
  )
