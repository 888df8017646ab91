"""The settings of the `pretrain_*` configs follow the rules of their guide."""

import copy

import pytest

from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config import files


def resolved(name, settings):
  config, _ = files.load(name)
  config.update_from_flattened_dict(settings)
  run = config_lib.resolve(config)
  inner, outer = run.inner, run.outer
  return inner.muon_lr, inner.lr, inner.weight_decay, outer.lr, outer.momentum


@pytest.mark.parametrize(
  'name', ['pretrain_tiny', 'pretrain_1b', 'pretrain_1b_gpu']
)
def test_the_settings_follow_the_flags_unless_they_are_given(name):
  tuned = {
    'islands': 16,
    'sync.period': 24,
    'model.width': 32,
    'model.heads': 4,
  }
  assert resolved(name, tuned) == pytest.approx(
    (0.015, 0.035, 0.02, 1.075, 0.75), rel=1e-4
  )
  assert resolved(name, tuned | {'islands': 64}) == pytest.approx(
    (0.015, 0.035, 0.005, 1.1375, 0.8425), rel=1e-4
  )
  other = {
    'islands': 4,
    'sync.period': 96,
    'model.width': 2048,
    'inner.lr': 0.5,
  }
  assert resolved(name, other) == pytest.approx(
    (0.0075 / 2**0.5, 0.5, 0.08 / 64, 0.95, 0.82725), rel=1e-4
  )


@pytest.mark.parametrize(
  ('settings', 'expected'),
  [
    ({}, (10, 48)),
    ({'eval_every_s': 0.0}, (0, 0)),
    ({'eval_every_s': 3.0}, (3, 0)),
    ({'eval_every_steps': 0}, (10, 0)),
    ({'eval_every_steps': 24, 'eval_every_s': 0.0}, (0, 24)),
  ],
)
def test_the_users_interval_of_evaluation_replaces_the_configs(
  settings, expected
):
  original, _ = files.load('pretrain_tiny')
  config = copy.deepcopy(original)
  config.metrics.update(settings)
  metrics = config_lib.resolve(config).metrics
  assert (metrics.eval_every_s, metrics.eval_every_steps) == expected
  assert original.metrics.eval_every_steps == 48


@pytest.mark.parametrize('setting', ['islands', 'sync.period', 'model.width'])
@pytest.mark.parametrize('value', [0, -1])
def test_an_invalid_size_is_named(setting, value, tmp_path, capsys):
  flags = [f'--workdir={tmp_path}', f'--config.{setting}={value}']
  assert main.main(['', 'train', '--config=pretrain_tiny', *flags]) == 2
  assert f'{setting}: got {value}' in capsys.readouterr().err
