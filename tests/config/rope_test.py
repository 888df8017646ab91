"""Which RoPE settings a run has that starts from another one's model."""

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import serialization
from diloco_jax.config.builtin import bert_large
from diloco_jax.config.builtin import lm_1b
from diloco_jax.config.builtin import pretrain_1b_gpu

CONFIGS = pytest.mark.parametrize(
  'shipped', [lm_1b, pretrain_1b_gpu, bert_large]
)
SOURCES = pytest.mark.parametrize('source', ['init_from', 'branch_from'])


def later_stage(shipped, source, folder):
  """Stores a run with a larger base, and returns a config that starts from it."""
  first = shipped.get_config()
  first.model.rope_theta = 5e5
  serialization.save(config_lib.resolve(first), folder)
  config = shipped.get_config()
  config[source] = str(folder)
  return config


@CONFIGS
@SOURCES
def test_a_shipped_base_yields_to_the_models(shipped, source, tmp_path, capsys):
  run = config_lib.resolve(later_stage(shipped, source, tmp_path))
  assert run.model.rope_theta == 5e5
  assert 'rope' not in capsys.readouterr().err


@SOURCES
@pytest.mark.parametrize('is_flag', [False, True])
@pytest.mark.parametrize(
  ('name', 'value'), [('rope_theta', 1e4), ('rope_factor', 8.0)]
)
def test_the_users_value_holds(source, is_flag, name, value, tmp_path, capsys):
  config = later_stage(lm_1b, source, tmp_path)
  config.model[name] = value
  run = config_lib.resolve(config, flags=[f'model.{name}'] * is_flag)
  assert getattr(run.model, name) == value
  assert (f'model.{name}' in capsys.readouterr().err) != is_flag
