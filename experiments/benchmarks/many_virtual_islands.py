"""Prints the CPU time of whole runs with many islands in virtual time.

  python -m experiments.benchmarks.many_virtual_islands
  python -m experiments.benchmarks.many_virtual_islands --scaling 100 1000

The first trains 64 islands of a transformer for 72 steps. The second trains an MLP of
4,096 parameters for two periods of FedBuff with default logs, once for each number
of islands, and fails if an island costs 1.5 times as much as in the first run. Its
times include the joins, the last merge and the report. A run of two islands comes
before them, so that they leave out the imports.
"""

import argparse
from collections.abc import Iterator, Sequence
import itertools
import pathlib
import sys
import tempfile
import time

import jax
import jax.numpy as jnp
import numpy as np

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.protocol.messages import SampleRange
from diloco_jax.runs import assembly
from experiments.configs import study

Arrays = dict[str, jax.Array]
_ROWS = np.random.default_rng(0).normal(size=(256, 16, 32)).astype(np.float32)
_GROWTH_MAX = 1.5


class _Mlp:
  """Learns to reverse a vector."""

  repeats_batches = True  # It has fewer batches than a run may have islands.

  def init(self, key: jax.Array) -> tuple[Arrays, Arrays]:
    weights = jax.random.normal(key, (4, 32, 32)) / 32**0.5
    return {f'w{k}': x for k, x in enumerate(weights)}, {}

  def loss(
    self,
    params: Arrays,
    state: Arrays,
    batch: Arrays,
    key: jax.Array,
    train: bool,
  ) -> tuple[jax.Array, tuple[Arrays, Arrays]]:
    y = batch['x']
    for name in sorted(params):
      y = jnp.tanh(y @ params[name])
    return jnp.mean((y - batch['x'][:, ::-1] / 4) ** 2), (state, {})

  def batches(
    self, split: str, lease: SampleRange | None
  ) -> Iterator[dict[str, np.ndarray]]:
    if split != 'train' or lease is None:
      yield {'x': _ROWS[0]}
      return
    for row in itertools.count(37 * lease.lane + lease.begin // 16):
      yield {'x': _ROWS[row % len(_ROWS)]}


def _fedbuff_s(islands: int) -> float:
  config = config_lib.default_config()
  config.method, config.islands, config.steps = 'fedbuff', islands, 48
  config.data.batch, config.sync.period = 16, 24
  with tempfile.TemporaryDirectory() as folder:
    began = time.process_time()
    result = diloco_jax.run(
      _Mlp(), config, 'virtual', pathlib.Path(folder, 'run')
    )
    took_s = time.process_time() - began
  assert result.summary['status'] == 'ok', result.summary
  return took_s


def _scales(counts: Sequence[int]) -> bool:
  _fedbuff_s(2)
  times = [_fedbuff_s(x) for x in counts]
  for count, took_s in zip(counts, times, strict=True):
    print(
      f'{count} islands: {took_s:.1f} CPU seconds, {took_s / times[0]:.1f} times'
    )
  return times[-1] / counts[-1] <= _GROWTH_MAX * times[0] / counts[0]


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--scaling', type=int, nargs='+', metavar='ISLANDS')
  counts = parser.parse_args().scaling
  jax.config.update('jax_enable_compilation_cache', False)
  if counts:
    sys.exit(not _scales(counts))
  config = study.get_config()
  config.islands, config.steps, config.data.batch = 64, 72, 1
  task = assembly.make_task(config_lib.resolve(config))
  loss = diloco_jax.run(task, config, 'virtual').summary['eval_loss']
  print(f'{time.process_time():.1f} CPU seconds, held-out loss {loss:.6f}')


if __name__ == '__main__':
  main()
