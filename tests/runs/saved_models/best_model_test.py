"""A run that diverges says so, and keeps its best model."""

import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.errors import UserError
from tests.comparisons import regression
from tests.training import optimizer_state_test as line

pytestmark = pytest.mark.integration


def train(folder, steps, tx, **more):
  config = line.settings(steps, **{'launch.step_floor_ms': 3}, **more)
  return diloco_jax.run(line.Line(), config, workdir=folder, inner_optimizer=tx)


def test_a_resume_that_diverges(tmp_path, capfd):
  # From step 150 on, weight decay erases what has been learned.
  decay = optax.add_decayed_weights(lambda count: 10.0 * (count > 150))
  tx = optax.chain(decay, optax.sgd(0.05))
  unguarded = {'sync.limits.norm_factor_max': 1e30}
  good = train(tmp_path / 'a', 96, tx, **unguarded)
  assert good.summary['divergence'] is None
  assert '--step=best' not in capfd.readouterr().err
  bad = train(tmp_path / 'a', 200, tx, **unguarded)
  assert bad.summary['eval_loss'] > 1
  assert 'far above its best' in bad.summary['divergence']
  assert '--step=best' in capfd.readouterr().err
  assert 'far above its best' in (tmp_path / 'a' / 'report.html').read_text()

  best = diloco_jax.load(tmp_path / 'a', line.Line(), step='best').params
  np.testing.assert_allclose(best['w'], line.W, atol=0.1)
  source = f'{tmp_path / "a"}@best'
  again = train(tmp_path / 'b', 8, optax.sgd(1e-6), init_from=source)
  assert again.summary['eval_loss'] < 0.01


def test_a_run_that_ends_above_its_start(tmp_path):
  summary = train(tmp_path, 64, optax.sgd(-0.02)).summary
  assert 'at the start' in summary['divergence']


@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
@pytest.mark.parametrize('rate', [0.05, 3.0])
def test_a_run_that_explodes_at_once(runtime, rate):
  settings = {'preset': 'diloco', 'islands': 2, 'steps': 24, 'sync.period': 8}
  settings |= {'sync.fragments': 1, 'inner.warmup_steps': 0, 'inner.lr': rate}
  config = regression.config_of(settings | {'inner.schedule': 'constant'})
  summary = diloco_jax.run(regression.Task(), config, runtime).summary
  assert ('at the start' in (summary['divergence'] or '')) == (rate > 1)


def test_a_run_without_checkpoints_has_no_best_model(tmp_path):
  train(tmp_path, 8, optax.sgd(0.05), **{'checkpoint.every_s': 0.0})
  with pytest.raises(UserError, match='no best model'):
    diloco_jax.load(tmp_path, line.Line(), step='best')
