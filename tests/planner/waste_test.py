"""`plan` names the least recomputation and the fewest microbatches that fit."""

import dataclasses
import json
import subprocess
import sys
from unittest import mock

import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config.builtin import tiny
from diloco_jax.planner import estimate
from diloco_jax.planner import fitting
from diloco_jax.planner import gpu_compiler
from diloco_jax.planner import report
from diloco_jax.planner import waste

WASTEFUL = {'data.batch': 12, 'inner.accumulate': 6, 'model.remat': True}
NO_REMAT = '--config.model.remat=False'
ONE_PART = '--config.inner.accumulate=1'


def _run(settings):
  config = tiny.get_config()
  config.update_from_flattened_dict(settings)
  return config_lib.resolve(config)


def _need(run):
  whole = {'input': 60, 'attention': 120, 'matmuls': 600}
  size = whole[run.model.remat_policy] if run.model.remat else 1800
  return size // run.inner.accumulate


@pytest.mark.parametrize(
  ('limit', 'settings'),
  [
    (2000, {'model.remat': False, 'inner.accumulate': 1}),
    (1999, {'model.remat': False, 'inner.accumulate': 2}),
    (340, {'model.remat': False}),
    (330, {'model.remat_policy': 'matmuls', 'inner.accumulate': 3}),
    (25, {'model.remat_policy': 'attention'}),
    (12, None),
    (0, None),
  ],
)
def test_recomputation_is_removed_first_within_the_margin(limit, settings):
  found = waste.search(_run(WASTEFUL), limit, _need)
  assert (found and found.settings) == settings


@pytest.mark.parametrize('error', [0.5, 1, 1.4, 3])
def test_following_the_advice_fits_and_ends_it(error):
  run = _run(WASTEFUL)
  for limit in range(10, 2500, 30):
    compiled = mock.Mock(side_effect=lambda x: int(error * _need(x)))
    found = waste.search(run, limit, _need, compiled)
    assert compiled.call_count <= 2
    if found:
      followed = fitting.replace(run, found.settings)
      assert found.compiled
      assert found.chip_bytes == compiled(followed) <= 0.9 * limit
      assert waste.search(followed, limit, _need, compiled) is None


def test_a_candidate_that_the_compiler_refuses_is_passed_over():
  compiled = mock.Mock(side_effect=[None, 7])
  found = waste.search(_run(WASTEFUL), 10**6, _need, compiled)
  assert found.flags == [NO_REMAT, '--config.inner.accumulate=2']


def test_without_recomputation_there_is_no_scan_and_no_policy():
  run = _run({'model.remat': True, 'model.scan': True})
  run = fitting.replace(run, {'model.remat_policy': 'matmuls'})
  assert waste.search(run, 10**6, _need).settings == {
    'model.remat': False,
    'model.scan': False,
    'model.remat_policy': 'input',
  }


@pytest.mark.parametrize(
  'settings', [{}, WASTEFUL | {'launch.unequal': '1.data.batch=24'}]
)
def test_nothing_is_tried_without_waste_or_with_unequal_islands(settings):
  need = mock.Mock()
  assert waste.search(_run(settings), 10**6, need, need) is None
  need.assert_not_called()


class Regression:
  """A task whose loss accepts at most `rows_max` rows."""

  def __init__(self, config, rows_max=1000):
    self._rows = config.data.batch
    self._rows_max = rows_max

  def init(self, key):
    return {'a': jnp.ones((4, 4)), 'b': jnp.ones((1, 4))}, {}

  def loss(self, params, state, batch, key, train):
    assert len(batch) <= self._rows_max
    return jnp.mean(jnp.tanh(batch @ params['a'] + params['b'])), (state, {})

  def batches(self, split, lease):
    while True:
      yield np.ones((self._rows, 4), np.float32)


def limited(config):
  return Regression(config, rows_max=4)


@pytest.fixture
def plan(monkeypatch, capsys):
  monkeypatch.setattr(gpu_compiler, 'is_installed', lambda: False)

  def output(*flags):
    assert main.main(['', 'plan', '--topology=h100:1', *flags]) == 0
    return capsys.readouterr().out

  return output


def _flags(settings):
  return [f'--config.{path}={x}' for path, x in settings.items()]


@pytest.mark.integration
@pytest.mark.parametrize(
  ('name', 'settings', 'advice'),
  [
    ('tiny', WASTEFUL | {'model.experts': 4}, [NO_REMAT, ONE_PART]),
    ('tiny', WASTEFUL | {'task': f'{__name__}:Regression'}, [ONE_PART]),
    (
      'tiny',
      WASTEFUL | {'task': f'{__name__}:limited'},
      ['--config.inner.accumulate=3'],
    ),
    ('resnet18_digits', {'inner.accumulate': 2}, [ONE_PART]),
  ],
  ids=['experts', 'own_task', 'own_task_with_a_limit', 'resnet'],
)
def test_the_flags_can_be_pasted(plan, name, settings, advice):
  flags = [f'--config={name}', '--json', *_flags(settings)]
  found = json.loads(plan(*flags))['leaner']
  assert (found['flags'], found['compiled']) == (advice, False)
  followed = json.loads(plan(*flags, *advice))
  assert followed['fits'] and followed['leaner'] is None
  assert found['chip_bytes'] > followed['chip_bytes'] + followed['activations']


@pytest.mark.integration
def test_the_text_says_that_it_is_an_estimate(plan):
  text = plan('--config=tiny', *_flags(WASTEFUL))
  assert f'by an estimate from shapes:\n  {NO_REMAT} {ONE_PART}\n' in text


@pytest.mark.integration
def test_adapters_get_advice_too():
  run = _run(WASTEFUL | {'model.scan': True, 'model.depth': 2})
  run = fitting.replace(run, {'lora.rank': 2, 'lora.base_dtype': 'float32'})
  steps = waste.Steps(run, 1)
  found = waste.search(run, 2**30, steps.activations)
  assert found.flags == [NO_REMAT, '--config.model.scan=False', ONE_PART]
  assert found.chip_bytes > steps.activations(run)


@pytest.mark.integration
def test_the_compiled_size_is_that_of_the_next_plan_and_cpus_get_none():
  run = _run({'inner.accumulate': 2, 'launch.runtime': 'processes'})
  found, step = estimate.compiled_plan(run)
  assert found.on_cpu and waste.of_plan(run, found, step) is None
  leaner = waste.of_plan(run, dataclasses.replace(found, on_cpu=False), step)
  followed = estimate.compiled_plan(fitting.replace(run, leaner.settings))
  assert leaner.compiled and leaner.chip_bytes == report.needed(*followed)


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
def test_the_gpu_compiler_confirms_the_advice():
  command = [sys.executable, '-m', 'diloco_jax', 'plan', '--json']
  flags = ['--config=tiny', '--topology=h100:1', *_flags(WASTEFUL)]
  done = subprocess.run([*command, *flags], capture_output=True, check=True)
  found = json.loads(done.stdout)['leaner']
  assert (found['flags'], found['compiled']) == ([NO_REMAT, ONE_PART], True)
