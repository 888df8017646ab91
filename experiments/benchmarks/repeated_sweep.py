"""Prints the time that it takes to repeat a finished sweep of 50 small runs.

python -m experiments.benchmarks.repeated_sweep FOLDER

The first call trains the runs, and each further call measures a repetition.
"""

import argparse
import time

import jax
import jax.numpy as jnp
import numpy as np

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import samples
from diloco_jax.data import sources

_X = np.random.default_rng(0).normal(size=(1024, 32)).astype(np.float32)
_Y = np.sin(_X @ np.random.default_rng(1).normal(size=(32, 32)) / 4).astype(
  np.float32
)


class Perceptron:
  """A regression with 4,096 parameters."""

  def __init__(self, run: RunConfig):
    self.batch = run.island_batch

  def init(self, key):
    first, second = jax.random.split(key)
    return {
      'hidden': jax.random.normal(first, (32, 64)) / 6,
      'output': jax.random.normal(second, (64, 32)) / 8,
    }, {}

  def loss(self, params, state, batch, key, train):
    y = jnp.tanh(batch['x'] @ params['hidden']) @ params['output']
    return jnp.mean((y - batch['y']) ** 2), (state, {})

  def batches(self, split, lease):
    if split == 'test':
      return iter([{'x': _X[:64], 'y': _Y[:64]}])
    data = sources.Arrays(x=_X[64:], y=_Y[64:])
    return samples.Batches(data, self.batch, lease, 0)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('folder')
  parser.add_argument('--jobs', type=int, default=1)
  args = parser.parse_args()
  config = config_lib.default_config()
  config.task = 'experiments.benchmarks.repeated_sweep:Perceptron'
  config.islands, config.steps, config.data.batch = 2, 24, 8
  config.sync.period, config.sync.fragments = 8, 2
  config.inner.warmup_steps = 2
  grid = {'inner.lr': [0.003, 0.01], 'outer.lr': [0.25, 0.35, 0.5, 0.7, 1.0]}
  sweep = diloco_jax.sweep  # This imports the package's modules.
  began, began_cpu = time.monotonic(), time.process_time()
  rows = sweep(
    config,
    args.folder,
    grid=grid,
    seeds=range(5),
    baseline=False,
    jobs=args.jobs,
  )
  print(
    f'{len(rows)} runs: {time.monotonic() - began:.1f} s and'
    f' {time.process_time() - began_cpu:.1f} CPU seconds of this process,'
    f' after {began_cpu:.1f} CPU seconds of imports'
  )


if __name__ == '__main__':
  main()
