"""The learning rates of a branch whose schedule would already be decaying."""

import contextlib
import functools
import itertools

import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.runs.saved_models import progress
from tests.conformance import trial

pytestmark = pytest.mark.slow
SETTINGS = {
  'preset': 'diloco', 'steps': 40, 'outer.lr': 1.0, 'outer.momentum': 0.0,
  'inner.optimizer': 'muon', 'inner.lr': 0.02, 'inner.muon_lr': 0.01,
  'inner.schedule': 'wsd', 'inner.decay_fraction': 0.8, 'inner.min_lr_ratio': 0.0,
  'checkpoint.keep_every': 8, 'sync.limits.lease_s': 600.0,
}  # fmt: skip


class Slope:
  """Its gradient is constant, so each weight moves with its optimizer's rate."""

  def init(self, key):
    return {'hidden': {'kernel': jnp.zeros((4, 4)), 'bias': jnp.zeros(4)}}, {}

  def loss(self, params, state, batch, key, train):
    own = params['hidden']
    return 100 + jnp.trace(own['kernel']) + own['bias'].sum(), (state, {})

  def batches(self, split, lease):
    for _ in itertools.count() if split == 'train' else range(1):
      yield {'x': np.zeros((4, 1), np.float32)}


def weights(params):
  """Returns a weight of Muon's and one of AdamW's."""
  return np.array(
    [params['hidden']['kernel'][0, 0], params['hidden']['bias'][0]]
  )


def train(workdir, runtime='virtual', **settings):
  given = {k.replace('__', '.'): x for k, x in settings.items()}
  config = trial.configured(SETTINGS | given)
  return weights(diloco_jax.run(Slope(), config, runtime, workdir).params)


@pytest.fixture(scope='module')
def parent(tmp_path_factory):
  folder = tmp_path_factory.mktemp('parent') / 'run'
  train(folder)
  return folder


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path):
  with contextlib.chdir(tmp_path):
    yield


def moved(parent, step, name, runtime='virtual', **settings):
  start = weights(diloco_jax.load(parent, Slope(), step=step).params)
  return (
    train(name, runtime, branch_from=f'{parent}@{step}', **settings) - start
  )


@pytest.mark.parametrize(
  ('runtime', 'step', 'steps'),
  [
    ('virtual', 8, 40),
    ('virtual', 32, 40),
    ('one_program', 24, 32),
    ('threads', 40, 80),
    *(
      pytest.param(runtime, *x, marks=pytest.mark.extended)
      for runtime in ('threads', 'one_program')
      for x in ((8, 40), (32, 40), (24, 60))
    ),
  ],
)
def test_half_the_rates_give_half_the_updates(parent, runtime, step, steps):
  same = moved(parent, step, 'same', runtime, steps=steps)
  half = moved(
    parent,
    step,
    'half',
    runtime,
    steps=steps,
    inner__lr=0.01,
    inner__muon_lr=0.005,
  )
  assert np.all(same < -1e-3)
  np.testing.assert_allclose(half / same, 0.5, rtol=0.01)


@pytest.mark.untimed
def test_each_optimizer_has_its_own_peak_up_to_the_parents(parent, capsys):
  same = moved(parent, 24, 'same')
  capsys.readouterr()
  other = moved(parent, 24, 'other', inner__lr=0.01, inner__muon_lr=0.04)
  np.testing.assert_allclose(other / same, [1, 0.5], rtol=0.01)
  said = capsys.readouterr()
  assert (
    'continues at 0.005 for Muon and 0.005 for AdamW' in said.out + said.err
  )
  assert 'inner.muon_lr=0.04 acts as 0.01' in said.err

  # The advice of that warning.
  raised = moved(
    parent, 24, 'raised', inner__muon_lr=0.04, inner__decay_fraction=0.4
  )
  assert raised[0] / same[0] > 4


@pytest.mark.untimed
def test_a_longer_branch_of_a_finished_run_warms_up(parent, capsys):
  assert np.all(moved(parent, 40, 'longer', steps=120) < -0.1)
  assert 'warms up to its own schedule' in ''.join(capsys.readouterr())
  run = serialization.load('longer')
  rates = [progress.learning_rate(run, x, 0) for x in (40, 42, 72, 120)]
  assert rates == pytest.approx([0, 0.02 * 78 / 96, 0.01, 0])


@pytest.mark.untimed
def test_a_cooldown_of_a_finished_constant_run_starts_at_its_peak():
  constant = {
    'inner.schedule': 'constant',
    'inner.decay_fraction': 0.2,
    'inner.min_lr_ratio': 0.1,
  }
  train('constant', **constant)
  train('cooldown', branch_from='constant', steps=48)
  assert progress.learning_rate(serialization.load('cooldown'), 40, 0) == 0.02


@pytest.mark.untimed
@pytest.mark.parametrize('is_branch', [True, False])
def test_a_rate_that_stays_at_zero_is_refused(is_branch, parent):
  ended = {'steps': 48, 'inner__total_steps': 40}
  if is_branch:
    extend = functools.partial(train, 'run', branch_from=str(parent))
  else:
    extend = functools.partial(train, 'run', 'one_program')
    extend(inner__total_steps=40)
  with pytest.raises(UserError, match='learning rate of 0 from global step 40'):
    extend(**ended)


@pytest.mark.untimed
def test_a_sweep_from_a_milestone_compares_equal_tokens(parent, capsys):
  config = trial.configured(
    SETTINGS | {'branch_from': f'{parent}@24', 'checkpoint.keep_every': 0}
  )
  base, arm = diloco_jax.sweep(config, 'sweep', task=Slope())
  assert base['tokens_trained'] == arm['tokens_trained']
  assert 'times the tokens' not in capsys.readouterr().err
