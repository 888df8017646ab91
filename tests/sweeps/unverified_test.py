"""A sweep says in time that it cannot be verified, and keeps its finished runs."""

import random
import re
from unittest import mock

import pytest

import diloco_jax
from diloco_jax.errors import UserError
from diloco_jax.runs.identity import keeping
from diloco_jax.runs.identity import verification
from diloco_jax.sweeps import results
from diloco_jax.sweeps import running
from tests.comparisons import regression

SMALL = {'islands': 2, 'steps': 8, 'sync.period': 2, 'sync.fragments': 1}


class Norms:
  def on_evaluation(self, step, params, state):
    return {}


class Unseeded(regression.Task):
  def batches(self, split, lease):
    if split != 'train':
      return super().batches(split, lease)
    return (regression.batch_of(random.getrandbits(32)) for _ in range(99))


@pytest.mark.integration
@pytest.mark.parametrize('remedy', ['code_version', 'data_version'])
def test_an_interrupted_sweep_keeps_runs_that_it_cannot_verify(
  tmp_path, capfd, remedy
):
  has_callback = remedy == 'code_version'
  task = regression.Task() if has_callback else Unseeded()
  config = regression.config_of(SMALL)

  def call():
    callback = Norms() if has_callback else None
    return diloco_jax.sweep(
      config, tmp_path, task=task, callback=callback, baseline=False
    )

  def interrupt_at(module, name):
    with (
      mock.patch.object(module, name, side_effect=KeyboardInterrupt),
      pytest.raises(KeyboardInterrupt),
    ):
      call()

  interrupt_at(running, 'train')
  assert re.search(f'be verified.*set .*{remedy}', capfd.readouterr().err)
  interrupt_at(results, 'write')
  (summary,) = tmp_path.glob('runs/*/summary.json')
  written = summary.stat().st_mtime_ns
  with pytest.raises(UserError, match=f'cannot be verified.*{remedy}'):
    call()
  if has_callback:
    config.checkpoint.code_version = '1'
    config.checkpoint.keep_unverified = True
  else:
    task.data_version = 1
  assert [x['status'] for x in call()] == ['ok']
  assert summary.stat().st_mtime_ns == written
  assert not (tmp_path / 'replaced').exists()


class Described(Unseeded):
  def describe_data(self):
    return 'the same samples', 1000


@pytest.mark.integration
@pytest.mark.parametrize(
  ('task', 'callback', 'version'),
  [
    (regression.Task(), None, ''),
    (regression.Task(), Norms(), '1'),
    (Described(), None, ''),
    (type('Versioned', (Unseeded,), {'data_version': 1})(), None, ''),
  ],
)
def test_a_sweep_that_can_be_verified_gets_no_warning(
  tmp_path, capfd, task, callback, version
):
  config = regression.config_of(SMALL | {'checkpoint.code_version': version})
  with (
    mock.patch.object(running, 'train', side_effect=KeyboardInterrupt),
    mock.patch.object(keeping, 'preview', wraps=keeping.preview) as preview,
    pytest.raises(KeyboardInterrupt),
  ):
    diloco_jax.sweep(config, tmp_path, task=task, callback=callback)
  assert keeping.preview(*preview.call_args.args) == verification.Verdict()
  assert 'verified' not in ''.join(capfd.readouterr())
