"""FedAvg and FedAdam against NumPy programs in the notation of their papers."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import methods
from experiments.methods import training
from tests.comparisons import regression

pytestmark = pytest.mark.integration

ROUNDS, LOCAL_STEPS, FEATURES = 6, 4, 5
STEPS = ROUNDS * LOCAL_STEPS
UNEQUAL, EQUAL = (2, 4, 10), (4, 4, 4)  # The clients' batch sizes.
TOLERANCE = 5e-6


def batch_of(client, step, rows):
  """Each client has its own inputs and its own true weights."""
  truth = np.random.default_rng(client).normal(size=FEATURES) / 2
  x = np.random.default_rng([client, step]).normal(size=(rows, FEATURES))
  x *= 0.5 + client / 4
  return {'x': np.float32(x), 'y': np.float32(x @ truth)}


def loss(params, batch):
  return jnp.mean((batch['x'] @ params['w'] - batch['y']) ** 2) / 2


class Clients:
  def __init__(self, config):
    self.rows = config.data.batch

  def init(self, key):
    return {'w': jnp.zeros(FEATURES)}, {}

  def loss(self, params, state, batch, key, train):
    return loss(params, batch), (state, {})

  def batches(self, split, lease):
    if split != 'train':
      return [batch_of(0, 999, 8)]
    steps = itertools.count(lease.begin // self.rows)
    return (batch_of(lease.lane, t, self.rows) for t in steps)


def client_update(w, client, rows, round_index, lr):
  """Runs SGD, with the clipping and the schedule that the files name as departures."""
  for t in range(round_index * LOCAL_STEPS, (round_index + 1) * LOCAL_STEPS):
    batch = batch_of(client, t, rows)
    gradient = batch['x'].T @ (batch['x'] @ w - batch['y']) / rows
    warmup = min(1, (t + 1) / LOCAL_STEPS)
    decay = min(1, (STEPS - t) / (STEPS - STEPS // 5))
    w = w - lr * warmup * decay * gradient / max(1, np.linalg.norm(gradient))
  return w


def fedavg(batches, lr=0.5):
  """Algorithm 1 of McMahan et al."""
  w, n = np.zeros(FEATURES), LOCAL_STEPS * np.array(batches)
  for t in range(ROUNDS):
    w = sum(
      n[k] / n.sum() * client_update(w, k, rows, t, lr)
      for k, rows in enumerate(batches)
    )
  return w


def fedadam(batches, lr=0.5, outer_lr=0.01, b1=0.9, b2=0.99, tau=0.001):
  """Algorithm 2 of Reddi et al., with the clients weighted by their examples."""
  x, m, v = np.zeros(FEATURES), 0, tau**2
  for t in range(ROUNDS):
    changes = [
      client_update(x, i, rows, t, lr) - x for i, rows in enumerate(batches)
    ]
    delta = np.average(changes, axis=0, weights=batches)
    m = b1 * m + (1 - b1) * delta
    v = b2 * v + (1 - b2) * delta**2
    x = x + outer_lr * m / (np.sqrt(v) + tau)
  return x


EQUATIONS = {'fedavg': fedavg, 'fedadam': fedadam}


def train(name, values, batches, runtime):
  settings = {'islands': 3, 'steps': STEPS, 'sync.period': LOCAL_STEPS}
  config = regression.config_of(settings | {'data.batch': batches[0]})
  config.method_args = values
  if batches != EQUAL:
    config.launch.unequal = (
      f'1.data.batch={batches[1]},2.data.batch={batches[2]},1.launch.speed=0.5'
    )
  return diloco_jax.run(Clients, config, runtime, method=name).params['w']


@pytest.mark.parametrize(
  ('name', 'values'),
  [
    ('fedavg', {}),
    ('fedadam', {}),
    # With so large a tau, its place and the initial second moment both matter.
    ('fedadam', {'lr': 0.2, 'outer_lr': 0.3, 'b1': 0.5, 'b2': 0.8, 'tau': 0.1}),
  ],
)
def test_unequal_clients_follow_the_papers_equations(name, values):
  found = train(name, values, UNEQUAL, 'virtual')
  expected = EQUATIONS[name](UNEQUAL, **values)
  np.testing.assert_allclose(found, expected, atol=TOLERANCE)


@pytest.mark.extended
@pytest.mark.parametrize(
  ('runtime', 'batches'), [('threads', UNEQUAL), ('one_program', EQUAL)]
)
@pytest.mark.parametrize('name', EQUATIONS)
def test_the_other_runtimes_follow_them_too(name, runtime, batches):
  found = train(name, {}, batches, runtime)
  np.testing.assert_allclose(found, EQUATIONS[name](batches), atol=TOLERANCE)


@pytest.mark.parametrize('name', EQUATIONS)
def test_the_transformation_follows_them_too(name):
  method = methods.METHODS[name](methods.Setup(3, STEPS, LOCAL_STEPS))
  steps = [[batch_of(k, t, 4) for k in range(3)] for t in range(STEPS)]
  batches = {k: np.array([[x[k] for x in row] for row in steps]) for k in 'xy'}
  start = {'w': jnp.zeros(FEATURES)}
  found = jax.jit(lambda x: training.loop(method, loss, start, x))(batches)
  np.testing.assert_allclose(found['w'], EQUATIONS[name](EQUAL), atol=TOLERANCE)
