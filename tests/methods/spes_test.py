"""SPES follows its equations, and each island keeps its experts."""

import itertools

import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.chaos import plan
from diloco_jax.errors import UserError
from diloco_jax.methods import common
from diloco_jax.run_dir import RunDir
from diloco_jax.storage import payloads
from diloco_jax.telemetry.event_log.tape import read_tape
from tests.comparisons import regression

ISLANDS, EXPERTS, PERIOD, STEPS = 2, 6, 4, 24
ARGUMENTS = {'lr': 0.05, 'alpha': 0.5, 'alpha_steps': 20, 'blend_every': 8}
ARGUMENTS['neighbors'] = 2
SHAPES = {f'experts/{x}': (EXPERTS, 4, 8) for x in ('gate', 'up', 'down')}
SHAPES['shared'] = (16,)
_RNG = np.random.default_rng(0)
START = {k: np.float32(_RNG.normal(size=x)) for k, x in SHAPES.items()}
TARGETS = {
  k: np.float32(_RNG.normal(size=(ISLANDS, *x))) for k, x in SHAPES.items()
}


class Task:
  def __init__(self, config=None):
    pass

  def init(self, key):
    return START, {}

  def loss(self, params, state, batch, key, train):
    errors = (jnp.sum((x - batch[k][0]) ** 2) for k, x in params.items())
    return 0.5 * sum(errors), (state, {})

  def batches(self, split, lease):
    lane = lease.lane if split == 'train' else 0
    batch = {k: x[lane : lane + 1] for k, x in TARGETS.items()}
    return itertools.repeat(batch) if split == 'train' else [batch]


def _inner_step(local, moments, island, step):
  grads = {k: x - TARGETS[k][island] for k, x in local.items()}
  norm = np.sqrt(sum(np.sum(x * x) for x in grads.values()))
  rate = float(
    common.Setup(ISLANDS, STEPS, PERIOD).schedule(ARGUMENTS['lr'])(step)
  )
  for name, x in local.items():
    grad, (first, second) = grads[name] / max(1, norm), moments[name]
    first, second = 0.8 * first + 0.2 * grad, 0.99 * second + 0.01 * grad**2
    moments[name] = first, second
    size = np.sqrt(second / (1 - 0.99 ** (step + 1))) + 1e-8
    change = first / (1 - 0.8 ** (step + 1)) / size + common.WEIGHT_DECAY * x
    own = slice(None) if name == 'shared' else slice(island, None, ISLANDS)
    x[own] -= rate * change[own]


def in_numpy():
  theta = {k: np.array(x, float) for k, x in START.items()}
  moments = [dict.fromkeys(theta, (0, 0)) for _ in range(ISLANDS)]
  for end in range(PERIOD, STEPS + 1, PERIOD):
    models = [{k: x.copy() for k, x in theta.items()} for _ in range(ISLANDS)]
    for island, step in itertools.product(
      range(ISLANDS), range(end - PERIOD, end)
    ):
      _inner_step(models[island], moments[island], island, step)
    theta = {
      k: np.array([models[e % ISLANDS][k][e] for e in range(EXPERTS)])
      for k in theta.keys() - {'shared'}
    }
    if end % 8 == 0 and end < 20:
      gates = [x.ravel() / np.linalg.norm(x) for x in theta['experts/gate']]
      nearest = [np.argsort([-x @ y for y in gates])[1:3] for x in gates]
      alpha = 0.5 * (1 - end / 20)
      theta = {
        k: x + alpha * (x[nearest].mean(1) - x) for k, x in theta.items()
      }
    theta['shared'] = np.mean([x['shared'] for x in models], 0)
  return theta


def config_of():
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch = ISLANDS, STEPS, 1
  config.method, config.method_args, config.sync.period = (
    'spes',
    ARGUMENTS,
    PERIOD,
  )
  return config


@pytest.mark.integration
@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_it_equals_a_numpy_loop(runtime):
  found = diloco_jax.run(Task(), config_of(), runtime).params
  for name, x in in_numpy().items():
    np.testing.assert_allclose(found[name], x, atol=2e-5)


@pytest.mark.integration
def test_real_islands_upload_only_their_own_experts():
  whole = config_of()
  whole.method, whole.method_args = 'diloco', {}
  ours, theirs = (
    diloco_jax.run(Task(), x, 'threads').summary['bulk_up']
    for x in (config_of(), whole)
  )
  experts_bytes = 4 * 3 * EXPERTS * 32
  saved = STEPS // PERIOD * (ISLANDS - 1) * experts_bytes
  assert theirs - ours == pytest.approx(saved, rel=0.05)


@pytest.mark.integration
def test_a_model_without_experts_is_refused():
  with pytest.raises(UserError, match=r'set model\.experts'):
    diloco_jax.run(regression.Task(), config_of(), 'virtual')


@pytest.mark.slow
@pytest.mark.extended
def test_real_islands_keep_their_experts_after_a_kill(tmp_path):
  fault = plan.Fault(3.0, plan.CRASH_ISLAND, 1)
  chaos = regression.config_of({}, [fault], tmp_path).chaos
  flags = (
    'task=tests.methods.spes_test:Task', 'method=spes', 'islands=2', 'steps=600',
    'sync.period=12', 'data.batch=1', 'launch.step_floor_ms=40', f'chaos={chaos}',
    'launch.runtime=processes', 'metrics.tape_payloads=true',
  )  # fmt: skip
  run_dir, config = RunDir(tmp_path / 'run'), tmp_path / 'config.py'
  config.write_text(
    'from diloco_jax.config import default_config as get_config'
  )
  words = ['', 'train', f'--config={config}', f'--workdir={tmp_path}/run']
  assert main.main([*words, *(f'--config.{x}' for x in flags)]) == 0
  lives = set()
  for line in read_tape(run_dir.syncer_tape, events=False):
    if line['kind'] == 'merge':
      deltas = payloads.read(
        run_dir.payloads, payloads.of_merge(*line['round'])
      )
      for (island, life, *_), delta in zip(line['inputs'], deltas, strict=True):
        lives.add((island, life))
        trained = delta['experts/up'].any((1, 2))
        np.testing.assert_array_equal(trained, np.arange(EXPERTS) % 2 == island)
  assert lives == {(0, 1), (1, 1), (1, 2)}
  task = '--config.task=tests.methods.spes_test:Task'
  assert main.main(['', 'replay', f'--workdir={tmp_path}/run', task]) == 0
