"""The exchange on the devices computes what the one through the host does."""

import contextlib
import gc
import json
import os
import subprocess
import sys
import tempfile
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax.chaos import plan
from diloco_jax.methods import METHODS
from diloco_jax.runs.memory import device_memory
from diloco_jax.runtimes.virtual import conditions
from diloco_jax.runtimes.virtual.engine import syncer_host
from diloco_jax.runtimes.virtual.engine.island_host import IslandHost
from diloco_jax.simulation import replay
from diloco_jax.syncer import device_merge
from diloco_jax.training.train_step import TrainStep
from tests import releases
from tests.own_methods import parts
from tests.runtimes.virtual import trial

pytestmark = pytest.mark.integration


@contextlib.contextmanager
def without_shortcuts():
  """Has islands take turns, exchange bytes, keep all checkpoints and never idle."""
  patch = mock.patch.object
  with (
    patch(conditions, 'alters_payloads', return_value=True),
    patch(conditions.Restarts, 'may_read_snapshot', return_value=True),
    patch(IslandHost, '_start_early'),
    patch(syncer_host.SyncerHost, '_tick_after_idling', return_value=None),
  ):
    yield


def by_rows(config):
  def update(updates, state, params=None, *, contributions, **extra):
    first = jax.tree.map(lambda x: x[0] - x[-1], contributions.deltas)
    return jax.tree.map(lambda x, y: 0.1 * y - 0.7 * x, updates, first), state

  return optax.GradientTransformationExtraArgs(lambda _: (), update)


def median(deltas, weights):
  return jax.tree.map(lambda *x: jnp.median(jnp.stack(x), 0), *deltas)


CASES = {
  'crashes': {
    'faults': trial.CRASHES,
    'checkpoint.every_s': 5.0,
    'norm': 'learned',
  },
  'trace': {'trace': trial.TRACE, 'sync.merge': 'rda_whole', 'norm': 'learned'},
  'slow link': {
    'sync.upload': 'int8',
    'sync.download': 'int8',
    'sync.error_feedback': True,
    'launch.unequal': '2.launch.bandwidth_mbps=0.0002',
    'faults': trial.CRASHES,
  },
  'rows': {
    'preset': 'async_diloco',
    'outer.rule': f'{__name__}:by_rows',
    'outer.momentum': None,
  },
  'median': {'preset': 'streaming_diloco', 'sync.merge': f'{__name__}:median'},
  'isotropic': {
    'sync.merge': 'isotropic',
    'sync.upload': 'bf16',
    'sync.download': 'bf16',
  },
  'top-k': {
    'preset': 'diloco',
    'sync.upload': 'topk',
    'sync.error_feedback': True,
    'sync.error_decay': 0.9,
  },
  'own rule and codec': {
    'sync.island_rule': 'tests.own_methods.parts:stateful',
    'sync.upload': 'tests.own_methods.parts:Halving',
    'sync.download': 'tests.own_methods.parts:Halving',
    'faults': trial.CRASHES,
    'checkpoint.every_s': 5.0,
  },
  'data parallelism': {
    'preset': 'data_parallel',
    'steps': 130,
    'faults': [plan.Fault(105.0, plan.CRASH_ISLAND, 0, 2.0)],
  },
}


@pytest.mark.parametrize('case', CASES)
def test_a_run_is_the_one_that_the_host_computes(case, tmp_path):
  config = trial.config(tmp_path, **CASES[case])
  new = trial.run(config)
  with without_shortcuts():
    old = trial.run(config)
  assert trial.decisions(new) == trial.decisions(old)
  # A rounding error can move a value to the next level of its codec.
  tolerance = 3e-3 if 'sync.upload' in CASES[case] else 1e-5
  assert trial.distance(new.params, old.params) < tolerance
  assert trial.distance(new.islands_mean, old.islands_mean) < tolerance
  for name, x in old.summary.items():
    if isinstance(x, int | float):
      assert new.summary[name] == pytest.approx(x, rel=10 * tolerance), name
  for name in 'pseudo_gradient_norm', 'pseudo_gradient_cosine':
    found, expected = (x.history['syncer'][-1].get(name) for x in (new, old))
    assert found == pytest.approx(expected, abs=30 * tolerance)


@pytest.mark.parametrize('rule', ['rda', 'rda_whole', 'mean'])
@pytest.mark.parametrize('rows', [2, 8])
def test_merges_equal_the_reference_also_in_several_stacks(rule, rows):
  rng = np.random.default_rng(0)
  shapes = {
    'embed': (5, 3),
    'layers': (2, 3, 3),
    'cancels': (1,),
    'huge': (4,),
    'zero': (2,),
  }
  deltas = [
    {k: np.float32(rng.normal(size=x)) for k, x in shapes.items()}
    for _ in range(5)
  ]
  for k, delta in enumerate(deltas):
    delta |= {
      'cancels': np.float32([(-2) ** k]),
      'zero': np.zeros(2, np.float32),
    }
    delta['huge'] *= np.float32(1e25 if rule == 'rda' else 1)
  weights = [1.0, 1.0, 0.0, 0.5, 0.5]
  partition = mock.Mock(
    names=[[*shapes]],
    sizes=[40],
    stacked={'layers'},
    is_embedding={'embed': True},
  )
  given = [
    device_merge.Contribution(
      jax.device_put(algorithm.encode(x, 'f32')), jnp.zeros(2)
    )
    for x in deltas
  ]
  combiner = device_merge.OnDevice(partition, rule, 8, jax.devices()[0])
  with mock.patch.object(device_merge, 'stack_rows', return_value=rows):
    (found,), _ = combiner.arguments(0, given, weights)
  zeros, tx = optax.tree.zeros_like(deltas[0]), optax.sgd(-1.0)
  expected, _ = algorithm.merge(
    zeros, tx.init(zeros), deltas, jnp.array(weights), tx=tx, rule=rule,
    is_embedding={'embed': True}, stacked={'layers'},
  )  # fmt: skip
  for name, x in expected.items():
    np.testing.assert_allclose(
      found[name], x, rtol=1e-5, atol=1e-6, err_msg=name
    )


class CallsPython:
  def encode(self, x):
    return (x,)

  def decode(self, arrays, shape):
    return jax.pure_callback(
      np.array, jax.ShapeDtypeStruct(shape, 'f'), *arrays
    )


class FailsLater(parts.Halving):
  def encode(self, x, count, key):
    return (jnp.where(count > 2, jnp.nan, x),), count + 1


def test_own_codecs_may_call_python_and_never_broadcast_nan():
  config = trial.config(steps=40)
  found = trial.run(config, upload=CallsPython())
  assert trial.distance(found.params, trial.run(config).params) < 1e-5
  with pytest.raises(Exception, match=r'sync\.download: got NaN'):
    trial.run(config, download=FailsLater())


class WithExperts(trial.Task):
  """Its experts only shrink."""

  def init(self, key):
    params, state = super().init(key)
    return params | {'experts': {'gate': jnp.ones((6, 8, 8))}}, state

  def loss(self, params, *arguments, **options):
    loss, rest = super().loss(params, *arguments, **options)
    return loss + (params['experts']['gate'] ** 2).mean(), rest


def largest_read(method):
  """Returns the size of the largest array that NumPy reads in the middle of a run."""
  sizes, steps = [0], mock.Mock()

  def watching(real):
    def read(x, *arguments, **options):
      if isinstance(x, jax.Array) and 8 < steps.call_count < 100:
        sizes.append(x.size)
      return real(x, *arguments, **options)

    return read

  def step(*arguments, real=TrainStep.__call__):
    steps()
    return real(*arguments)

  config = trial.config(method=method, steps=128)
  config.metrics.eval_every_steps = 128
  if method == 'spes':
    config.task = f'{__name__}:WithExperts'
  with (
    mock.patch.object(TrainStep, '__call__', step),
    mock.patch.object(np, 'asarray', watching(np.asarray)),
    mock.patch.object(np, 'array', watching(np.array)),
  ):
    diloco_jax.run(diloco_jax.make_task, config, 'virtual')
  assert steps.call_count >= 100
  return max(sizes)


# The first has an island rule, a codec and a merge of its own.
ON_ISLANDS = (
  'demo',
  *sorted({*METHODS} - {'demo', 'des_loc', 'eager', 'qsr', 'scaffold'}),
)


@pytest.mark.parametrize('method', ON_ISLANDS)
def test_no_method_moves_a_fragment_to_the_host(method):
  assert largest_read(method) < 64
  if method == 'demo':
    with without_shortcuts():
      assert largest_read(method) >= 64


def test_an_exchange_that_does_not_fit_goes_through_the_host(capsys):
  config = trial.config(steps=16)
  expected = trial.run(config)
  with (
    mock.patch.object(device_memory, 'limit', return_value=1),
    mock.patch.object(device_memory, 'require'),
  ):
    found = trial.run(config)
  assert 'the exchange goes through the host' in capsys.readouterr().err
  assert trial.distance(found.params, expected.params) < 1e-5


def test_an_empty_pool_costs_a_few_events(tmp_path):
  trace = '0,add,a\n20,remove,a\n864000,add,b\n'
  config = trial.config(
    tmp_path, trace=f'seconds,event,machine\n{trace}', islands=1
  )
  trial.run(config, tmp_path / 'run')
  lines = (tmp_path / 'run/tape/syncer.jsonl').read_text().splitlines()
  assert sum(20 < json.loads(x)['t_s'] < 864000 for x in lines) < 200
  assert replay.replay(tmp_path / 'run', set())


def test_departed_islands_leave_no_array_on_a_device(tmp_path):
  sizes = []

  def measure(count):
    gc.collect()
    sizes.append(sum(x.shape == (8, 8) for x in jax.live_arrays()))

  measure(0)
  adds = ''.join(f'0,add,{k}\n' for k in range(6))
  removals = ''.join(f'9,remove,{k}\n' for k in range(1, 6))
  config = trial.config(
    tmp_path, trace=f'seconds,event,machine\n{adds}{removals}', steps=24
  )
  trial.run(config, on_batch=lambda count: count in (40, 68) and measure(count))
  before, with_six, with_one = sizes
  assert with_six - before >= 6 * 3
  # The island, its anchor and its message, and the syncer's model, momentum and broadcast.
  assert with_one - before <= 3 + 2 + 3


def on_devices(settings):
  """Returns the logs and the parameters of a run with a closed-over array."""

  class Task(trial.Task):
    one = jax.device_put(jnp.ones(()), jax.devices()[0])

    def loss(self, *arguments):
      loss, rest = super().loss(*arguments)
      return self.one * loss, rest

  used = set()

  def look(count):
    used.update(
      y.id for x in jax.live_arrays() if count == 200 for y in x.devices()
    )

  with tempfile.TemporaryDirectory() as folder:
    config = trial.config(
      folder, trial.CRASHES, islands=9, steps=48, norm='learned', **settings
    )
    result = diloco_jax.run(Task(config, look), config, 'virtual')
  return {
    'devices': len(used),
    'tape': [x for x in result.tape if x['kind'] != 'machine'],
    'params': [x.tolist() for x in jax.tree.leaves(result.params)],
    'loss': result.summary['eval_loss'],
  }


@pytest.mark.slow
@pytest.mark.untimed
def test_the_number_of_devices_changes_no_result():
  codecs = {
    'sync.upload': 'int8',
    'sync.download': 'int8',
    'sync.error_feedback': True,
  }
  upload = {'mesh.data': 1, 'mesh.fsdp': 2, 'sync.upload': 'int8'}
  meshes = [
    {'mesh.data': 1} | codecs,
    {'mesh.data': 1, 'mesh.fsdp': 2} | codecs,
    {},
    # With offloading, each island's codec keeps its anchors on the devices.
    upload | {'mesh.offload': True},
    upload,
  ]
  code = f'import json, {__name__} as x; print(json.dumps([*map(x.on_devices, {meshes})]))'
  flags = f'{os.environ.get("XLA_FLAGS", "")} --xla_force_host_platform_device_count=8'
  output = subprocess.check_output(
    [sys.executable, '-c', code],
    cwd=releases.ROOT,
    env=os.environ | {'XLA_FLAGS': flags},
  )
  spread, pairs, default, offloaded, resident = json.loads(output)
  alone = json.loads(json.dumps(on_devices(meshes[0])))
  assert spread == alone | {'devices': 8}
  assert pairs['devices'] == default['devices'] == 8
  assert pairs['loss'] == pytest.approx(alone['loss'], rel=0.01)
  assert offloaded['loss'] == pytest.approx(resident['loss'], rel=0.01)
  assert default['loss'] == pytest.approx(alone['loss'], rel=0.05)


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize(
  'preset', ['decoupled_diloco', 'async_diloco', 'diloco']
)
def test_a_short_run_is_that_of_version_0_8(preset):
  if not releases.is_in_history('3482ee0d'):
    pytest.skip('this needs the git history')
  merges, params = releases.call('3482ee0d', trial.short_run, preset)
  found = json.loads(json.dumps(trial.short_run(preset)))
  assert found[0] == merges
  np.testing.assert_allclose(
    *map(np.concatenate, (found[1], params)), atol=1e-5
  )
