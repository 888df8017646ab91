"""Each site's held-out loss is reported, and compared only with its own."""

import json

import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.status import dashboard

pytestmark = pytest.mark.integration


class Site:
  """Training moves the parameters from 1 to 0. The path is `TARGET:FLOOR`."""

  def __init__(self, config):
    self._held_out = [float(x) for x in config.data.path.split(':')]

  def init(self, key):
    return {k: jnp.ones(4) for k in 'uv'}, {}

  def loss(self, params, state, batch, key, train):
    return sum(
      jnp.mean((x - batch[0, 0]) ** 2) for x in params.values()
    ) + batch[0, 1], (state, {})

  def batches(self, split, lease):
    while split == 'train':
      yield np.zeros((4, 2), 'f')
    yield np.float32([self._held_out] * 4)


def make(config):
  return Site(config)


def _run(folder, runtime, first, second, during=None):
  config = config_lib.default_config()
  config.update_from_flattened_dict({
    'islands': 2, 'steps': 80, 'data.batch': 4, 'data.path': first,
    'sync.fragments': 2, 'sync.period': 4,
    'inner.lr': 0.006, 'inner.schedule': 'constant', 'inner.warmup_steps': 1,
    'launch.step_floor_ms': 20.0, 'launch.unequal': f'1.data.path={second}',
    'metrics.eval_every_steps': 8, 'metrics.tensorboard': False,
  })  # fmt: skip
  result = diloco_jax.run(make, config, runtime, folder, during)
  return result, json.loads((folder / 'best/score.json').read_text())


@pytest.mark.parametrize('runtime', ['virtual', 'threads'])
def test_a_site_that_ends_worse_is_named(tmp_path, runtime):
  result, best = _run(tmp_path, runtime, '0:0', '1.5:0')
  sites = sorted(result.summary['sites'], key=lambda x: x['islands'])
  final = [
    sum(np.mean((x - t) ** 2) for x in result.params.values()) for t in (0, 1.5)
  ]
  assert [x['first_eval_loss'] for x in sites] == pytest.approx([2, 0.5])
  assert [x['eval_loss'] for x in sites] == pytest.approx(final)
  (warning,) = result.summary['site_warnings']
  assert 'worse on the data of island 1' in warning
  assert warning in (tmp_path / 'report.html').read_text()
  assert [
    x['eval_loss'] for x in dashboard.Board(tmp_path).read()['islands']
  ] == pytest.approx(final)
  # The first site alone would choose the final model.
  assert best['global_step'] < 80
  assert len(best['sites']) == 2


def test_the_best_model_improves_after_the_easy_site_has_left(tmp_path):
  def leave(run):
    run.wait_for_step(24)
    run.stop_island(0)

  result, best = _run(tmp_path, 'threads', '0:1', '0:9', leave)
  assert best['global_step'] == 80
  assert not result.summary['divergence']
  (warning,) = result.summary['site_warnings']
  assert 'island 0 has not evaluated the final model' in warning
