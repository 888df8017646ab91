"""The NumPy parameters of a result work inside a jitted closure."""

import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.runs import assembly


@pytest.mark.parametrize(
  ('name', 'settings'),
  [
    ('language_model', {}),
    (
      'language_model',
      {'model.experts': 4, 'model.scan': True, 'model.tie_embeddings': True},
    ),
    ('masked_language_model', {}),
  ],
)
def test_the_loss_closes_over_numpy_parameters(name, settings):
  config = config_lib.default_config(name)
  config.update_from_flattened_dict(settings)
  task, key = assembly.make_task(config_lib.resolve(config)), jax.random.key(0)
  params, state = jax.tree.map(
    lambda x: np.zeros(x.shape, x.dtype), jax.eval_shape(task.init, key)
  )
  loss = jax.eval_shape(
    lambda x: task.loss(params, state, x, key, False)[0],
    assembly.first_batch(task),
  )
  assert loss.shape == ()
