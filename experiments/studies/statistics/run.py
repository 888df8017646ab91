"""Compares the BatchNorm statistics of runs with those of an ordinary loop.

  python -m experiments.studies.statistics.run [--seeds=0,1,2] [--table]

To add the lines of another version from 0.12.0 on, put its package first on PYTHONPATH
and use -P.
"""

from collections.abc import Iterable
import itertools
import pathlib
import statistics
from typing import NamedTuple
from unittest import mock

from flax import linen
import jax
import numpy as np
import optax
from sklearn import datasets

import diloco_jax
from diloco_jax.data.samples import Lease
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks import LinenTask
from diloco_jax.training.model_evaluation import ModelEvaluation
from experiments import results

HERE = pathlib.Path(__file__).parent
ISLANDS, STEPS, ROWS, FEATURES = 4, 400, 16, 8
LOOP = 'ordinary loop'
CASES = (
  'Gaussian', 'early corrupt batch', 'late corrupt batch', 'heavy tail',
  'feature in 1 of 500 rows', 'feature in 1 of 3,333 rows', 'rare class',
  'curriculum', 'outer momentum', 'digits', 'digits split by class',
)  # fmt: skip
_RARITY = {CASES[4]: 500, CASES[5]: 3333, 'rare class': 200}

Batch = tuple[np.ndarray, np.ndarray]


class Data(NamedTuple):
  """The training arrays have the axes step, island and row."""

  train: Batch
  test: Batch


class Model(linen.Module):
  """An MLP with three BatchNorm layers."""

  outputs: int

  @linen.compact
  def __call__(self, x: jax.Array, train: bool) -> jax.Array:
    x = linen.BatchNorm(not train)(x)
    for _ in range(2):
      x = linen.relu(linen.BatchNorm(not train)(linen.Dense(32)(x)))
    return linen.Dense(self.outputs)(x)


def loss_of(found: jax.Array, y: jax.Array) -> jax.Array:
  if y.dtype.kind == 'f':
    return ((found[:, 0] - y) ** 2).mean()
  losses: jax.Array = optax.softmax_cross_entropy_with_integer_labels(found, y)
  return losses.mean()


def _regression(case: str, rng: np.random.Generator, *shape: int) -> Batch:
  z = rng.normal(size=(*shape, FEATURES))
  truth = np.random.default_rng(0).normal(size=FEATURES) / FEATURES**0.5
  y = z @ truth + 0.3 * rng.normal(size=shape)
  extra = rng.normal(size=shape)  # This feature says nothing.
  if case == 'heavy tail':
    extra = rng.standard_t(2, shape)
  elif case in _RARITY:
    is_rare = rng.random(shape) < 1 / _RARITY[case]
    extra, y = 30.0 * is_rare, y + is_rare
    if case == 'rare class':
      z = z + 10 * is_rare[..., None]
  x = np.concatenate([z, extra[..., None]], axis=-1)
  return x.astype(np.float32), y.astype(np.float32)


def data_of(case: str, seed: int) -> Data:
  rng = np.random.default_rng([1, seed])
  if case.startswith('digits'):
    pixels, labels = datasets.load_digits(return_X_y=True)
    x, y = np.float32(pixels / 16), np.int32(labels)
    test, train = np.split(rng.permutation(len(y)), [360])
    pools = [
      train if case == 'digits' else train[y[train] % ISLANDS == k]
      for k in range(ISLANDS)
    ]
    rows = np.stack([rng.choice(own, (STEPS, ROWS)) for own in pools], axis=1)
    return Data((x[rows], y[rows]), (x[test], y[test]))
  x, y = _regression(case, rng, STEPS, ISLANDS, ROWS)
  if case.endswith('corrupt batch'):
    x[5 if case.startswith('early') else -20, 0] *= 1e4
  elif case == 'curriculum':
    x[: STEPS // 4] = 0.3 * x[: STEPS // 4] + 2
  return Data((x, y), _regression(case, rng, 32768))


def _model(data: Data) -> Model:
  return Model(1 if data.test[1].dtype.kind == 'f' else 10)


def of_loop(data: Data, seed: int) -> float:
  model = _model(data)
  tx = optax.adam(optax.cosine_decay_schedule(0.01, ISLANDS * STEPS))

  def loss(params: PyTree, state: PyTree, x: jax.Array, y: jax.Array) -> PyTree:
    variables = {'params': params} | state
    found, state = model.apply(variables, x, True, mutable=['batch_stats'])
    return loss_of(found, y), state

  def step(carry: PyTree, batch: PyTree) -> PyTree:
    params, state, moments = carry
    gradient, state = jax.grad(loss, has_aux=True)(params, state, *batch)
    updates, moments = tx.update(gradient, moments)
    return (optax.apply_updates(params, updates), state, moments), None

  state = dict(model.init(jax.random.key(seed), data.test[0][:ROWS], True))
  params = state.pop('params')
  in_turn = [x.reshape(-1, *x.shape[2:]) for x in data.train]
  carry, _ = jax.lax.scan(step, (params, state, tx.init(params)), in_turn)
  found: PyTree = model.apply(
    {'params': carry[0]} | carry[1], data.test[0], False
  )
  return float(loss_of(found, jax.numpy.asarray(data.test[1])))


def of_run(case: str, data: Data, seed: int) -> results.Row:
  """Returns the held-out loss, and the forward passes outside of training."""
  x, y = data.train

  def batches(split: str, lease: Lease | None) -> Iterable[Batch]:
    if lease is None:
      return [data.test]
    steps = (k % STEPS for k in itertools.count(lease.begin // ROWS))
    return ((x[k, lease.lane], y[k, lease.lane]) for k in steps)

  def loss(model: PyTree, batch: PyTree, train: bool) -> jax.Array:
    return loss_of(model(batch[0], train), batch[1])

  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch = ISLANDS, STEPS, ROWS
  config.seed, config.metrics.tensorboard = seed, False
  config.metrics.eval_every_s = 0.0
  if case == 'outer momentum':
    config.preset = 'diloco'
  tx = optax.adam(optax.cosine_decay_schedule(0.01, STEPS))
  task = LinenTask(_model(data), loss, batches)
  with mock.patch.object(
    ModelEvaluation, '_run', autospec=True, side_effect=ModelEvaluation._run
  ) as forward:
    result = diloco_jax.run(task, config, 'virtual', inner_optimizer=tx)
  return {
    'eval_loss': float(result.summary['eval_loss']),
    'forward_passes': forward.call_count,
  }


def main() -> None:
  args = results.parser(__doc__).parse_args()
  key = 'case', 'arm', 'seed'
  arms = () if args.table else (LOOP, diloco_jax.__version__)
  done = {tuple(x[k] for k in key) for x in results.read(HERE, args.again)}
  cases = CASES[:1] if args.smoke else CASES
  for case, arm, seed in itertools.product(cases, arms, args.seeds):
    if (case, arm, seed) not in done:
      data = data_of(case, seed)
      row = {'case': case, 'arm': arm, 'seed': seed}
      if arm == LOOP:
        row |= {'eval_loss': of_loop(data, seed)}
      else:
        row |= of_run(case, data, seed)
      results.keep(HERE, row, key)
  rows = results.read(HERE)
  for case in cases:
    own = [x for x in rows if x['case'] == case]
    means = {
      arm: statistics.geometric_mean(
        x['eval_loss'] for x in own if x['arm'] == arm
      )
      for arm in dict.fromkeys(x['arm'] for x in own)
    }
    print(case, *(f'{arm}: {x:.3g}' for arm, x in means.items()), sep='; ')


if __name__ == '__main__':
  main()
