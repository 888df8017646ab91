"""Times `run`, `sweep` and `tune` on a small transformer and on a large perceptron.

  python -m experiments.benchmarks.virtual_node.interfaces [transformer] [perceptron]

The calls follow each other in one process, which begins with an empty compilation
cache. Each row has the CPU seconds of one run of that call.
"""

import os

os.environ['JAX_PLATFORMS'] = 'cpu'

from collections.abc import Callable
import pathlib
import sys
import tempfile
import time

from flax import linen
import jax
from ml_collections import ConfigDict
import numpy as np

import diloco_jax
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.runs import assembly
from diloco_jax.tasks import LinenTask
from experiments import results
from experiments.configs import study

HERE = pathlib.Path(__file__).parent
_X = np.random.default_rng(0).normal(size=(2048, 512)).astype(np.float32)
_Y = np.tanh(_X[:, ::-1])


class Perceptron(linen.Module):
  """It has 10.5 M parameters."""

  @linen.compact
  def __call__(self, x: jax.Array) -> jax.Array:
    for _ in range(3):
      x = linen.gelu(linen.Dense(2048)(x))
    return linen.Dense(512)(x)


def _make_perceptron(config: diloco_jax.config.RunConfig) -> LinenTask:
  def loss(
    model: linen.Module, batch: dict[str, jax.Array], train: bool
  ) -> jax.Array:
    return ((model(batch['x']) - batch['y']) ** 2).mean()

  def batches(split: str, lease: samples.Lease) -> object:
    if split == 'test':
      return [{'x': _X[:256], 'y': _Y[:256]}]
    rows = sources.Arrays(x=_X[256:], y=_Y[256:])
    return samples.Batches(rows, config.data.batch, lease, config.seed)

  return LinenTask(Perceptron(), loss, batches)


def _config(name: str) -> ConfigDict:
  is_text = name == 'transformer'
  config = study.get_config() if is_text else diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch = 2, 24, 4 if is_text else 32
  config.method, config.sync.period = 'diloco', 8
  return config


def _measure(name: str, folder: pathlib.Path) -> None:
  config = _config(name)
  task = None if name == 'transformer' else _make_perceptron
  arms = {'diloco': {'method_args.outer_lr': 0.7}}
  grid = {'method_args.lr': [1e-3, 3e-3]}
  made = task or assembly.make_task(diloco_jax.config.resolve(config))
  calls: dict[str, Callable[[pathlib.Path], object]] = {
    'run': lambda x: diloco_jax.run(made, config, 'virtual', x / 'runs' / '0'),
    'sweep': lambda x: diloco_jax.sweep(
      config, x, grid=grid, baseline=False, task=task
    ),
    'tune': lambda x: diloco_jax.tune(
      config, x, arms=arms, trials=1, seeds=[1, 2], task=task
    ),
  }
  for interface, call in calls.items():
    began = time.process_time()
    call(workdir := folder / name / interface)
    runs = len(list(workdir.glob('runs/*/summary.json')))
    row = {
      'case': f'{interface}, {name}',
      'runs': runs,
      'cpu_s_per_run': round((time.process_time() - began) / runs, 1),
    }
    print(row, flush=True)
    results.keep(HERE, row, key=['case'])


def main() -> None:
  with tempfile.TemporaryDirectory() as folder:
    os.environ['XDG_CACHE_HOME'] = folder
    for name in sys.argv[1:] or ('transformer', 'perceptron'):
      _measure(name, pathlib.Path(folder))


if __name__ == '__main__':
  main()
