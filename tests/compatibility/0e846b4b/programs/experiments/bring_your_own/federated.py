r"""Clients with a non-IID Dirichlet split of scikit-learn's digits.

Eight clients each have an island. With `:sampled`, FedAvg draws 10 of 100 clients in
each round. Its SGD has no state that an island would pass to its next client.

Command:
  diloco-jax sweep --config=experiments/bring_your_own/federated.py \
    --workdir=runs/federated --seeds=0:3
  diloco-jax sweep --config=experiments/bring_your_own/federated.py \
    --workdir=runs/pooled --seeds=0:3 --config.task_args.pooled=true
  diloco-jax sweep --config=experiments/bring_your_own/federated.py:sampled \
    --workdir=runs/sampled --grid=islands=2,10 --nobaseline
Expected time: One minute each.
Hardware: Two CPU cores. It needs the extra `vision`.
Result: docs/tasks.md has the held-out accuracies.
"""

from collections.abc import Iterator

from flax import nnx
import jax
from ml_collections import ConfigDict
import numpy as np
import optax
from sklearn import datasets

import diloco_jax
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks import NnxTask

CLIENTS, ROWS, HELD_OUT = 8, 1280, 400
SAMPLED_FROM, LOCAL_STEPS = 100, 8
Batch = dict[str, np.ndarray]


def split(
  labels: np.ndarray, alpha: float, count: int = CLIENTS
) -> list[np.ndarray]:
  """Returns equally many rows for each client, with class shares from a Dirichlet."""
  rng, is_free, clients = np.random.default_rng(0), np.ones(len(labels)), []
  for shares in rng.dirichlet(np.full(10, alpha), count):
    weights = (shares[labels] + 1e-9) * is_free
    clients.append(
      rng.choice(len(labels), ROWS // count, False, weights / weights.sum())
    )
    is_free[clients[-1]] = 0
  return clients


def _model(rngs: nnx.Rngs) -> nnx.Module:
  layers = nnx.Linear(64, 32, rngs=rngs), nnx.Linear(32, 10, rngs=rngs)
  return nnx.Sequential(layers[0], nnx.relu, layers[1])


def _loss(
  model: nnx.Sequential, batch: Batch
) -> tuple[jax.Array, dict[str, jax.Array]]:
  logits = model(batch['x'])
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch['y'])
  return losses.mean(), {'accuracy': (logits.argmax(-1) == batch['y']).mean()}


def _data(config: RunConfig) -> tuple[np.ndarray, np.ndarray, list[np.ndarray]]:
  """Returns all images, their labels, and the rows of each client."""
  x, y = datasets.load_digits(return_X_y=True)
  count = config.task_args.get('clients', CLIENTS)
  clients = split(y[:-HELD_OUT], config.task_args['alpha'], count)
  return np.float32(x / 16), np.int32(y), clients


class ClientAccuracy:
  """Reports the held-out accuracy on each client's own mixture of classes."""

  def __init__(self, config: RunConfig) -> None:
    x, y, clients = _data(config)
    self._task, self._x, self._y = (
      make_task(config),
      x[-HELD_OUT:],
      y[-HELD_OUT:],
    )
    self._shares = np.array(
      [np.bincount(y[k], minlength=10) / len(k) for k in clients]
    )

  def on_evaluation(
    self, step: int, params: PyTree, state: PyTree
  ) -> dict[str, float]:
    is_right = self._task.module(params, state)(self._x).argmax(-1) == self._y
    own = self._shares @ (np.bincount(self._y, is_right) / np.bincount(self._y))
    return {
      'worst_client_accuracy': own.min(),
      'median_client_accuracy': np.median(own),
      # Only the CSV files show a name with a slash.
      **{f'client_accuracy/{k}': x for k, x in enumerate(own)},
    }


def make_task(config: RunConfig) -> NnxTask:
  x, y, clients = _data(config)

  def batches(name: str, lease: samples.Lease) -> Iterator[Batch]:
    if name == 'test':
      return iter([{'x': x[-HELD_OUT:], 'y': y[-HELD_OUT:]}])
    if 'clients' in config.task_args:
      own = [sources.Arrays(x=x[k], y=y[k]) for k in clients]
      size, seed = config.data.batch, config.seed
      return samples.Clients(own, size, lease, seed, steps=LOCAL_STEPS)
    is_pooled = config.task_args['pooled']
    rows = np.concatenate(clients) if is_pooled else clients[lease.lane]
    source = sources.Arrays(x=x[rows], y=y[rows])
    return samples.Batches(source, config.data.batch, lease, config.seed)

  return NnxTask(_model, _loss, batches)


def get_config(variant: str = '') -> ConfigDict:
  config = diloco_jax.config.default_config()
  config.task = 'federated:make_task'
  config.task_args = {'alpha': 0.1, 'pooled': False}
  config.islands, config.steps, config.data.batch = CLIENTS, 240, 8
  config.sync.period = LOCAL_STEPS
  if variant == 'sampled':
    config.task_args = {'alpha': 0.1, 'clients': SAMPLED_FROM}
    config.method, config.islands = 'fedavg', 10
    config.metrics.callback = 'federated:ClientAccuracy'
  elif variant:
    raise ValueError(f'the variant {variant!r} is unknown; expected sampled')
  else:
    config.inner.lr, config.inner.warmup_steps = 0.01, 10
    config.sync.fragments = 2
  return config
