"""Larger updates become normal only if all islands repeat them with stable losses."""

import dataclasses
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.protocol.syncer import membership
from diloco_jax.telemetry.analysis import summary

pytestmark = pytest.mark.integration
TRUTH = np.random.default_rng(0).normal(size=(4, 4)).astype('f') / 4
JUMP = 40
PRESETS = ('decoupled_diloco', 'streaming_diloco', 'async_diloco')


def _one(lane, step):
  return 1.0


def _unfrozen(lane, step):
  return 1.0 if step >= JUMP else 1e-6


class Task:
  """The arguments scale the gradient, the loss and the labels of a shard's step."""

  def __init__(self, gradient=_one, loss=_one, labels=_one):
    self._factors = gradient, loss, labels

  def inner_optimizer(self, options):
    return optax.sgd(0.03, 0.7)

  def init(self, key):
    return [jnp.zeros(4) for _ in TRUTH], {}

  def loss(self, params, state, batch, key, train):
    gradient, loss, labels = batch['factors'][0]
    made = batch['x'] @ jnp.concatenate(params)
    error = loss * jnp.mean((made - labels * batch['y']) ** 2)
    value = jax.lax.stop_gradient(error)
    return value + gradient * (error - value), (state, {})

  def batches(self, split, lease):
    lane = lease.lane if lease else 9
    for step in itertools.count(lease.begin // 32) if lease else [0]:
      rng = np.random.default_rng([lane, step])
      x = rng.normal(size=(32, 16))
      y = x @ TRUTH.ravel() + 0.1 * rng.normal(size=32)
      factors = [[f(lane, step) if lease else 1 for f in self._factors]] * 32
      yield {
        'x': np.float32(x),
        'y': np.float32(y),
        'factors': np.float32(factors),
      }


def train(task, islands=2, workdir=None, **settings):
  """Returns the result, and the loss above the noise, which begins near 1."""
  config = config_lib.default_config()
  config.update_from_flattened_dict({
    'islands': islands, 'steps': 128, 'data.batch': 32, 'sync.period': 4,
    'sync.fragments': 4, 'outer.momentum': 0.0, 'outer.lr': 1.0,
    'metrics.tensorboard': False, **settings,
  })  # fmt: skip
  result = diloco_jax.run(task, config, 'virtual', workdir)
  return result, np.sum((np.stack(result.params) - TRUTH) ** 2)


def lines(result, kind):
  return [x for x in result.tape if x['kind'] == kind]


@pytest.mark.parametrize(
  ('preset', 'islands'), [(PRESETS[0], 1), *((x, 2) for x in PRESETS)]
)
def test_one_reset_confirms_all_fragments(preset, islands, tmp_path):
  result, loss = train(Task(_unfrozen), islands, tmp_path, preset=preset)
  assert loss < 0.01
  assert len(lines(result, 'quarantined')) == islands
  assert len(lines(result, 'reference_raised')) == 4
  assert not lines(result, 'fragment_stalled')
  assert 'stalled_fragments' not in result.summary
  assert main.main(['', 'replay', f'--workdir={tmp_path}']) == 0


def test_a_slow_island_confirms_a_rescaled_loss():
  slow = {'launch.unequal': '1.launch.speed=0.5'}
  task = Task(loss=lambda lane, step: _unfrozen(lane, step * (1 + lane)))
  assert train(task, **slow)[1] < 0.01


def test_a_corrupt_batch_among_the_repeats_is_still_rejected():
  def labels(lane, step):
    return 1e5 if (lane, step) == (0, JUMP + 4) else 1.0

  assert train(Task(_unfrozen, labels=labels), islands=3)[1] < 0.01


@pytest.mark.parametrize('islands', [1, 2])
@pytest.mark.parametrize('field', ['gradient', 'labels'])
def test_momentum_does_not_confirm_a_corrupt_batch_of_all_islands(
  field, islands
):
  task = Task(**{field: lambda lane, step: 1e9 if step == JUMP else 1.0})
  result, _ = train(task, islands, steps=64)
  assert not lines(result, 'reference_raised')
  # The islands serve a whole quarantine of 60 steps.
  assert not [x for x in lines(result, 'merge') if 4 < x['t_s'] - JUMP < 60]


class SlowMomentum(Task):
  def inner_optimizer(self, options):
    return optax.sgd(0.003, 0.99)


@pytest.fixture
def without_losses(monkeypatch):
  """Lets the syncer see no loss, as from a loop that passes none to `step`."""
  on_report = membership.on_report

  def without_loss(turn, peer, report):
    on_report(turn, peer, dataclasses.replace(report, loss=None))

  monkeypatch.setattr(membership, 'on_report', without_loss)


@pytest.mark.usefixtures('without_losses')
@pytest.mark.parametrize('preset', PRESETS[:2])
def test_one_window_confirms_a_lone_island_without_a_loss(preset):
  result, loss = train(Task(_unfrozen), 1, preset=preset, steps=240)
  assert loss < 0.01
  raised = [x['t_s'] - JUMP for x in lines(result, 'reference_raised')]
  assert len(raised) == 4 and 100 < min(raised) <= max(raised) < 120
  assert not lines(result, 'fragment_stalled')


@pytest.mark.usefixtures('without_losses')
def test_momentum_that_builds_up_is_confirmed_without_a_loss():
  result, _ = train(SlowMomentum(_unfrozen), 1, steps=300)
  assert len(lines(result, 'reference_raised')) == 4


@pytest.mark.usefixtures('without_losses')
@pytest.mark.parametrize('field', ['gradient', 'labels'])
def test_slow_momentum_does_not_spread_a_corrupt_batch_without_a_loss(field):
  task = SlowMomentum(**{field: lambda lane, step: 1e5 if step == 200 else 1.0})
  result, loss = train(task, 1, steps=900, **{'sync.fragments': 2})
  assert not lines(result, 'reference_raised')
  assert lines(result, 'merge')[-1]['t_s'] > 850
  assert loss < 0.1


def test_one_of_two_islands_confirms_nothing():
  task = Task(lambda lane, step: _unfrozen(lane, step * lane))
  result, _ = train(task, **{'sync.limits.quarantine_s': 2.0})
  assert len(lines(result, 'quarantined')) > 2
  assert not lines(result, 'reference_raised')


def test_a_stalled_fragment_is_named_and_the_advice_helps(capsys):
  # A single island cannot show that its higher loss is healthy.
  task = Task(loss=_unfrozen)
  result, loss = train(task, 1, **{'sync.limits.quarantine_s': 2.0})
  assert loss > 0.5
  fragment = lines(result, 'fragment_stalled')[0]['fragment']
  (row,) = (
    x for x in result.summary['stalled_fragments'] if x['fragment'] == fragment
  )
  assert row['rounds'] == sum(
    (x['fragment'], x['reason']) == (fragment, 'outlier')
    for x in lines(result, 'refused')
  )
  text = f'fragment {fragment} has stopped merging'
  assert capsys.readouterr().err.count(text) == 1
  assert text in ' '.join(summary.caveats(result.summary))
  assert train(task, 1, **{'sync.guards': False})[1] < 0.01


@pytest.mark.parametrize('guards', [True, False])
def test_a_limited_gradient_is_reported(guards, capsys):
  task = Task(lambda lane, step: 1e6 if (lane, step) == (0, 12) else 1.0)
  task.inner_optimizer = None
  settings = {'inner.clip': 0.0, 'inner.warmup_steps': 2, 'sync.guards': guards}
  train(task, steps=16, **settings)
  assert capsys.readouterr().err.count('gradient was scaled down') == guards
