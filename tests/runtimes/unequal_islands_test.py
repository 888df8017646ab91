"""Real training with slow and faulty islands."""

import dataclasses
import itertools

import jax
import jax.numpy as jnp
import markupsafe
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.protocol.settings import Settings
from diloco_jax.status import dashboard
from experiments import in_process
from tests.training import optimizer_state_test as line

pytestmark = pytest.mark.integration

SLOW = {'launch.unequal': '1.launch.speed=0.25'}
TRUTH = np.random.default_rng(9).normal(size=(32, 8)).astype(np.float32)


def learning_rates(result, island):
  return [x['learning_rate'] for x in result.history[f'island_{island}']]


@pytest.mark.parametrize(
  ('runtime', 'steps', 'more'),
  [
    ('virtual', 100, {}),
    ('virtual', 10**6, {'sync.token_budget': 1600}),
    ('threads', 100, {'launch.step_floor_ms': 10}),
  ],
)
def test_all_islands_anneal_together(runtime, steps, more):
  inner = {'inner.lr': 0.1, 'inner.warmup_steps': 4}
  config = line.settings(steps, **SLOW, **inner, **more)
  result = diloco_jax.run(line.Line(), config, runtime)
  for island in (0, 1):
    rates = learning_rates(result, island)
    assert max(rates) > 0.05 and rates[-1] < 0.02


@pytest.mark.parametrize('merge', ['rda', 'isotropic'])
def test_the_rules_for_unequal_islands_leave_equal_ones_alone(
  merge, monkeypatch
):
  def digest():
    more = {'inner.lr': 0.1, 'inner.warmup_steps': 10, 'sync.merge': merge}
    config = line.settings(80, islands=4, **more)
    return diloco_jax.run(Regression(), config, 'virtual').summary[
      'params_digest'
    ]

  with_rules = digest()
  monkeypatch.setattr(Settings, 'pools', False)
  assert with_rules and digest() == with_rules


def test_an_optax_schedule_follows_the_run():
  tx = optax.inject_hyperparams(optax.sgd)(optax.linear_schedule(0.1, 0, 100))
  result = line.virtually(line.settings(100, **SLOW), tx)
  for island in (0, 1):
    rates = learning_rates(result, island)
    assert rates == pytest.approx(np.linspace(0.1, 0, len(rates)), abs=0.01)


def test_an_optimizer_can_ask_for_the_progress():
  def update(grads, state, params, *, progress):
    return jax.tree.map(jnp.zeros_like, grads), {'learning_rate': progress}

  tx = optax.GradientTransformationExtraArgs(
    lambda _: {'learning_rate': jnp.zeros(())}, update
  )
  config = line.settings(10**6, **SLOW, **{'sync.token_budget': 1600})
  rates = learning_rates(line.virtually(config, tx), 1)
  assert rates == pytest.approx(np.linspace(0, 1, len(rates)), abs=0.1)


class Regression:
  """The best loss is 1. `change` alters the batches of the last island."""

  def __init__(self, change=lambda batch, step, rng: {}):
    self._change = change

  def init(self, key):
    return {'u': jnp.zeros((16, 8)), 'v': jnp.zeros((16, 8))}, {}

  def loss(self, params, state, batch, key, train):
    w = jnp.concatenate([params['u'], params['v']])
    # `push` adds to the gradient without changing the loss.
    push = jnp.sum(batch['push'][0] * (w - jax.lax.stop_gradient(w)))
    return jnp.mean((batch['x'] @ w - batch['y']) ** 2) + push, (state, {})

  def batches(self, split, lease):
    rng = np.random.default_rng(99 if split == 'test' else lease.lane)
    for step in range(64) if split == 'test' else itertools.count():
      x = rng.normal(size=(8, 32))
      y = x @ TRUTH + rng.normal(size=(8, 8))
      batch = {'x': x, 'y': y, 'push': np.zeros((8, 32, 8))}
      if split == 'train' and lease.lane == lease.lanes - 1:
        batch |= self._change(batch, step, rng)
      yield jax.tree.map(np.float32, batch)


def regress(task, islands=3, workdir=None, **more):
  config = line.settings(400, islands=islands, **more)
  return diloco_jax.run(
    task, config, 'virtual', workdir=workdir, inner_optimizer=optax.sgd(0.1)
  )


def wrong_labels(batch, step, rng, since=0):
  return {'y': np.roll(batch['y'], int(step >= since), 0)}


@pytest.mark.parametrize('islands', [2, 3])
@pytest.mark.parametrize('is_shared', [False, True])
def test_a_high_loss_only_warns_and_only_on_shared_data(is_shared, islands):
  result = in_process.run_in_virtual_time(
    Regression(wrong_labels),
    config_lib.resolve(
      line.settings(200, islands=islands, **{'inner.lr': 0.1})
    ),
    world_of=lambda x: dataclasses.replace(x, borrows=is_shared),
  )
  rows = result.summary['contributions']
  assert [x['island'] for x in rows if x['warnings']] == [
    islands - 1
  ] * is_shared
  assert rows[-1]['weight_share'] == pytest.approx(1 / islands, abs=0.02)


@pytest.mark.parametrize('is_faulty', [False, True])
def test_a_slow_asynchronous_island_is_judged_by_its_present_loss(is_faulty):
  more = {'preset': 'async_diloco', 'launch.unequal': '2.launch.speed=0.3'}
  result = in_process.run_in_virtual_time(
    Regression(wrong_labels) if is_faulty else Regression(),
    config_lib.resolve(
      line.settings(200, islands=3, **more, **{'inner.lr': 0.1})
    ),
    world_of=lambda x: dataclasses.replace(x, borrows=True),
  )
  named = [x['island'] for x in result.tape if x.get('cause') == 'worse']
  assert named == [2] * is_faulty


def test_an_island_with_harder_data_keeps_its_weight():
  def noisy_labels(batch, step, rng):
    return {'y': batch['y'] + 2 * rng.normal(size=(8, 8))}

  merges = [
    x for x in regress(Regression(noisy_labels)).tape if x['kind'] == 'merge'
  ]
  weights = np.array(
    [[y[5] for y in x['inputs']] for x in merges if not x['drain']]
  )
  assert weights[:, 2].sum() > 0.95 * weights[:, 0].sum()


def test_a_slow_link_is_shown_everywhere_and_replays(tmp_path, capsys):
  more = {
    'launch.unequal': '1.launch.speed=0.25,2.launch.uplink_mbps=4e-5',
    'sync.upload': 'int4',
    'sync.error_feedback': True,
  }
  summary = regress(Regression(), workdir=tmp_path, **more).summary
  rows = summary['contributions']
  assert summary['eval_loss'] < 1.15
  assert summary['effective_h'] == pytest.approx(8, rel=0.05)
  assert [x['limited_by'] for x in rows] == [None, 'compute', 'uplink']
  (warning,) = rows[2]['warnings']
  assert warning in capsys.readouterr().err
  report = (tmp_path / 'report.html').read_text()
  assert markupsafe.escape(warning) in report
  assert f'{rows[1]["token_share"]:.1%}' in report
  board = dashboard.Board(tmp_path)
  while (shown := board.latest())['behind']:
    pass
  assert [{k: x[k] for k in rows[0]} for x in shown['islands']] == rows
  assert main.main(['', 'replay', f'--workdir={tmp_path}']) == 0
