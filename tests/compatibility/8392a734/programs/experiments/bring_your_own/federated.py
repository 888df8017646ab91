r"""Eight clients with a non-IID Dirichlet split of scikit-learn's digits.

Command:
  diloco-jax sweep --config=experiments/bring_your_own/federated.py \
    --workdir=runs/federated --seeds=0:3
  diloco-jax sweep --config=experiments/bring_your_own/federated.py \
    --workdir=runs/pooled --seeds=0:3 --config.task_args.pooled=true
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
from diloco_jax.tasks import NnxTask

CLIENTS, ROWS, HELD_OUT = 8, 160, 400
Batch = dict[str, np.ndarray]


def split(labels: np.ndarray, alpha: float) -> list[np.ndarray]:
  """Returns equally many rows for each client, with class shares from a Dirichlet."""
  rng, is_free, clients = np.random.default_rng(0), np.ones(len(labels)), []
  for shares in rng.dirichlet(np.full(10, alpha), CLIENTS):
    weights = (shares[labels] + 1e-9) * is_free
    clients.append(
      rng.choice(len(labels), ROWS, False, weights / weights.sum())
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


def make_task(config: RunConfig) -> NnxTask:
  x, y = datasets.load_digits(return_X_y=True)
  x, y = np.float32(x / 16), np.int32(y)
  clients = split(y[:-HELD_OUT], config.task_args['alpha'])

  def batches(name: str, lease: samples.Lease) -> Iterator[Batch]:
    if name == 'test':
      return iter([{'x': x[-HELD_OUT:], 'y': y[-HELD_OUT:]}])
    is_pooled = config.task_args['pooled']
    rows = np.concatenate(clients) if is_pooled else clients[lease.lane]
    source = sources.Arrays(x=x[rows], y=y[rows])
    return samples.Batches(source, config.data.batch, lease, config.seed)

  return NnxTask(_model, _loss, batches)


def get_config() -> ConfigDict:
  config = diloco_jax.config.default_config()
  config.task = 'federated:make_task'
  config.task_args = {'alpha': 0.1, 'pooled': False}
  config.islands, config.steps, config.data.batch = CLIENTS, 240, 8
  config.inner.lr, config.inner.warmup_steps = 0.01, 10
  config.sync.period, config.sync.fragments = 8, 2
  return config
