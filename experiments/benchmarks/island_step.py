"""Prints the CPU time of a step of `tiny`, with its exchange, to compare commits.

  python -m experiments.benchmarks.island_step

One island and its syncer run as threads, in lock step, so the work is always the same.
"""

from collections.abc import Iterator
import itertools
import statistics
import time

import diloco_jax
from diloco_jax.config.builtin import tiny
from diloco_jax.data.samples import Lease
from diloco_jax.pytrees import PyTree

PERIOD, BLOCK, STEPS = 24, 48, 720


def main() -> None:
  config = tiny.get_config()
  config.islands, config.steps = 1, STEPS
  config.preset, config.sync.period = 'streaming_diloco', PERIOD
  task = diloco_jax.make_task(diloco_jax.config.resolve(config))
  batches, times = task.batches, []

  def timed(split: str, lease: Lease | None) -> Iterator[PyTree]:
    for step, batch in enumerate(batches(split, lease), 1):
      if split == 'train' and step % BLOCK == 0:
        times.append(time.process_time())
      yield batch

  task.batches = timed
  diloco_jax.run(task, config)
  block_s = statistics.median(b - a for a, b in itertools.pairwise(times))
  print(f'CPU time of a step: {1000 * block_s / BLOCK:.3f} ms')


if __name__ == '__main__':
  main()
