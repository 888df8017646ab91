"""Prints the CPU time of a merge of 100 islands, for what the outer optimizer reads.

python -m experiments.benchmarks.outer_rules
"""

import statistics
import time

import numpy as np
import optax

from diloco_jax import algorithm
from diloco_jax.algorithm import contributions
from diloco_jax.methods import common
from diloco_jax.protocol.actions import Origin
from diloco_jax.pytrees import PyTree
from diloco_jax.syncer.store import Store

ISLANDS, SHAPE, REPEATS = 100, (1000, 1000), 21


def _by_staleness(
  updates: PyTree, state: PyTree, params: PyTree, **extra: PyTree
) -> PyTree:
  return optax.tree.scale(
    1 / (1 + extra['contributions'].staleness.max()), updates
  ), state


LINKS = {
  'nothing': optax.identity(),
  'staleness': optax.GradientTransformationExtraArgs(
    lambda _: (), _by_staleness
  ),
  'deltas': common.merge_with_state(
    lambda _: (), lambda state, x: (common.combined(x.weights, x.deltas), state)
  ),
}


def _store(link: optax.GradientTransformation) -> Store:
  params = {'w': np.zeros(SHAPE, np.float32)}
  tx = contributions.for_islands(optax.chain(link, optax.adam(0.01)), ISLANDS)
  store = Store(
    algorithm.partition(params, 1), algorithm.counted(tx), rule='mean',
    islands=ISLANDS, upload='f32', download='f32', rows=ISLANDS,
  )  # fmt: skip
  store.seed([params])
  return store


def main() -> None:
  stores = {name: _store(x) for name, x in LINKS.items()}
  values = np.random.default_rng(0).random((ISLANDS, *SHAPE), np.float32)
  merger = stores['nothing'].mergers[0]
  deltas = [merger.inspect(algorithm.encode({'w': x}, 'f32')) for x in values]
  origins = [Origin(k, k % 5, 24, 2400) for k in range(ISLANDS)]
  times: dict[str, list[float]] = {name: [] for name in stores}
  for name in [*REPEATS * ['nothing', 'staleness'], *REPEATS * ['deltas']]:
    began = time.process_time()
    stores[name].merge(0, deltas, [1.0] * ISLANDS, 1.0, origins)
    times[name].append(time.process_time() - began)
  for name, own in times.items():
    print(f'reading {name}: {1000 * statistics.median(own):.1f} CPU ms')


if __name__ == '__main__':
  main()
