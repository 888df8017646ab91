"""The transformer's settings against each other."""

import pytest

from diloco_jax import config as config_lib
from diloco_jax.errors import UserError


def check(**model):
  config = config_lib.default_config()
  config.model.update(model)
  return config_lib.check(config)[0]


@pytest.mark.parametrize(
  'model',
  [
    dict(kv_heads=3),
    dict(head_size=7),
    dict(mlp_ratio=4.0, mlp_size=100),
    dict(norm_eps=0.0),
    dict(rope_factor=0.0),
    dict(rope_high_freq_factor=1.0, rope_factor=8.0),
    dict(rope_original_length=512),
  ],
)
def test_the_first_setting_is_refused(model):
  with pytest.raises(UserError) as caught:
    check(**model)
  (problem,) = caught.value.problems
  assert problem.where == f'model.{next(iter(model))}'


def test_with_a_head_size_the_heads_need_not_divide_the_width():
  assert check(heads=3, head_size=8)['model.width'] == 64
