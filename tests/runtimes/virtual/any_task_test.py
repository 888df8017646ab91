"""Tasks that refill an array, have their own mesh, or keep random keys."""

import os
import signal
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.algorithm import island_keys
from diloco_jax.chaos import plan
from diloco_jax.data import entry
from diloco_jax.training import sharding
from tests import companions
from tests import releases
from tests.runtimes.virtual import trial

pytestmark = pytest.mark.integration

SHAPE = 8, 16


def aligned():
  """Returns an array whose memory JAX would use without copying it."""
  raw = np.zeros(4 * np.prod(SHAPE) + 64, np.uint8)
  first = -raw.ctypes.data % 64
  return raw[first:][: raw.size - 64].view(np.float32).reshape(SHAPE)


class Mean:
  """Learns the mean of its rows, which differ by island and step."""

  def __init__(self, hand_over=np.copy, on_batch=lambda count: None):
    self._hand_over, self._on_batch = hand_over, on_batch
    self._buffer, self._count = aligned(), 0

  def init(self, key):
    return {'w': jnp.zeros(SHAPE[1])}, {}

  def loss(self, params, state, batch, key, train):
    return jnp.mean((batch['x'] - params['w'][None]) ** 2), (state, {})

  def batches(self, split, lease):
    if split != 'train':
      yield {'x': np.ones(SHAPE, np.float32)}
      return
    for step in range(lease.begin // SHAPE[0], sys.maxsize):
      self._count += 1
      self._on_batch(self._count)
      self._buffer[:] = lease.lane + step % 3
      yield {'x': self._hand_over(self._buffer)}


def config(**settings):
  made = diloco_jax.config.default_config()
  made.islands, made.steps, made.data.batch = 3, 16, SHAPE[0]
  made.sync.period, made.sync.fragments = 8, 1
  made.metrics.tensorboard = False
  made.update_from_flattened_dict(settings)
  return made


@pytest.mark.parametrize('hand_over', [np.asarray, jax.device_put])
def test_a_placed_batch_survives_a_refill(hand_over):
  buffer = aligned()
  mesh = sharding.make_mesh(sharding.MeshOptions(), jax.devices()[:1])
  placed = sharding.place_batch(
    entry.converted(hand_over(buffer)), sharding.batch_sharding(mesh)
  )
  buffer[:] = 1
  assert not np.any(placed)


@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
def test_refilling_one_array_changes_nothing(runtime):
  right, found = (
    diloco_jax.run(Mean(x), config(), runtime).params['w']
    for x in (np.copy, np.asarray)
  )
  np.testing.assert_array_equal(found, right)


class Certain(Mean):
  def loss(self, params, state, batch, key, train):
    loss, more = super().loss(params, state, batch, key, train)
    return loss if train else loss + np.inf, more


def test_run_warns_of_an_infinite_held_out_loss(capsys):
  result = diloco_jax.run(Certain(), config(), 'virtual')
  assert result.summary['eval_loss'] is None
  assert 'is not finite' in capsys.readouterr().err


class Exhausted(Mean):
  held_out = iter(())

  def batches(self, split, lease):
    return super().batches(split, lease) if lease else self.held_out


@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_an_exhausted_held_out_set_is_explained(runtime, capsys):
  result = diloco_jax.run(Exhausted(), config(), runtime)
  assert result.summary['status'] == 'ok'
  assert 'got no held-out data' in capsys.readouterr().err


class Keyed(Mean):
  """Draws from a key in its model state, which is typed or plain."""

  def __init__(self, make_key, **arguments):
    super().__init__(**arguments)
    self._make_key = make_key

  def init(self, key):
    return super().init(key)[0], {'key': self._make_key(3)}

  def loss(self, params, state, batch, key, train):
    kept, used = jax.random.split(state['key'])
    batch = {'x': batch['x'] + jax.random.normal(used, SHAPE)}
    return super().loss(params, {'key': kept}, batch, key, train)


def noisy_sgd(make_key, rate):
  def update(grads, key, params=None):
    key, used = jax.random.split(key)
    factor = -rate * jax.random.uniform(used)
    return jax.tree.map(lambda x: factor * x, grads), key

  return optax.GradientTransformation(lambda params: make_key(5), update)


def test_typed_keys_survive_crashes_a_newcomer_and_a_resume(
  tmp_path, monkeypatch
):
  # Only a typed key of an optimizer would differ between the islands.
  monkeypatch.setattr(island_keys, 'folded', lambda state, **_: state)
  lost = plan.Fault(12.0, plan.CRASH_ISLAND, 2, 14.0, how='empty')
  made = config(steps=64, **{'checkpoint.every_s': 4.0})
  made.chaos = trial.config(tmp_path, (*trial.CRASHES, lost)).chaos
  made.launch.runtime = 'virtual'

  def train(make_key):
    def run(**arguments):
      return diloco_jax.run(
        Keyed(make_key, **arguments),
        made,
        'virtual',
        tmp_path / make_key.__name__,
        inner_optimizer=noisy_sgd(make_key, 0.5),
        # A restarted syncer advances a typed key, but not a plain one.
        outer_optimizer=noisy_sgd(jax.random.key, 1.0),
      )

    with pytest.raises(KeyboardInterrupt):
      run(on_batch=lambda k: k == 130 and signal.raise_signal(signal.SIGINT))
    return run()

  before = signal.signal(signal.SIGINT, signal.default_int_handler)
  try:
    typed, plain = train(jax.random.key), train(jax.random.PRNGKey)
  finally:
    signal.signal(signal.SIGINT, before)
  entries = {x.get('entry') for x in typed.tape}
  assert entries >= {'own_checkpoint', 'peer_state'}
  assert typed.summary['resumes'] == 1
  np.testing.assert_array_equal(typed.params['w'], plain.params['w'])
  assert typed.history['evaluator'] == plain.history['evaluator']


def train_on_two_of_four_devices():
  mesh = jax.sharding.Mesh(jax.devices()[:2], ('rows',))

  class Constrained(Mean):
    def loss(self, params, state, batch, key, train):
      rows = jax.NamedSharding(mesh, jax.P('rows'))
      batch = jax.lax.with_sharding_constraint(batch, rows)
      return super().loss(params, state, batch, key, train)

  made = config(**{'mesh.data': 2})
  right, found = (
    diloco_jax.run(x(), made, 'virtual').params['w']
    for x in (Mean, Constrained)
  )
  np.testing.assert_allclose(found, right, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.untimed
def test_islands_stay_on_the_mesh_of_the_loss():
  flags = os.environ.get('XLA_FLAGS', '')
  flags += ' --xla_force_host_platform_device_count=4'
  done = subprocess.run(
    companions.command(__file__),
    env=os.environ | {'XLA_FLAGS': flags, 'PYTHONPATH': str(releases.ROOT)},
    capture_output=True,
    text=True,
  )
  assert done.returncode == 0, done.stderr
  assert done.stderr.count('on 2 groups of') == 1
  assert done.stderr.count('take turns on the first group') == 1


if __name__ == '__main__':
  train_on_two_of_four_devices()
