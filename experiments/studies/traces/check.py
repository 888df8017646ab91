"""Compares the live islands of a run with an independent count of a public trace.

  python -m experiments.studies.traces.check TRACE SPEEDUP

It reads the files of Bamboo, and a CSV of `day,event,node` with faults.
"""

import bisect
import collections
from collections.abc import Iterator
import datetime
import itertools
import pathlib
import sys

import jax
import jax.numpy as jnp
import numpy as np

import diloco_jax

Tensors = dict[str, jax.Array]
STEP_S = 20.0  # Long steps keep the run cheap.
MARGIN_S = 2 * STEP_S  # A new machine waits for a step of its peer.
NOTICE_S = 4.0  # A connection must close, and then stay closed.


class Task:
  """Fits one number."""

  def init(self, key: jax.Array) -> tuple[Tensors, Tensors]:
    return {'w': jnp.zeros(1)}, {}

  def loss(
    self,
    params: Tensors,
    state: Tensors,
    batch: Tensors,
    key: jax.Array,
    train: bool,
  ) -> tuple[jax.Array, tuple[Tensors, Tensors]]:
    return jnp.mean((params['w'] - batch['y']) ** 2), (state, {})

  def batches(
    self, split: str, lease: object
  ) -> Iterator[dict[str, np.ndarray]]:
    batch = {'y': np.ones(8, np.float32)}
    return itertools.repeat(batch) if split == 'train' else iter([batch])


def sizes(path: str) -> Iterator[tuple[float, int, int]]:
  """Yields each row's time, the pool's size after it, and its new machines."""
  rows = [x.split(',') for x in pathlib.Path(path).read_text().splitlines()]
  size = 0
  faults: collections.Counter[str] = collections.Counter()
  for time, event, value, *_ in rows[rows[0][0] == 'day' :]:
    before = size
    if event in ('add', 'remove'):
      at, size = int(time) / 1000, size + (1 if event == 'add' else -1)
    elif event.startswith('fault'):
      faults[value] += 1 if event == 'fault_start' else -1
      at, size = (
        float(time) * 86400,
        len({x[2] for x in rows[1:]}) - len(+faults),
      )
    else:
      at = datetime.datetime.fromisoformat(f'{time}{event}Z').timestamp()
      size = int(value)
    yield at, size, max(0, size - before)


def main(path: str, speedup: float) -> int:
  times, counts, added = np.array([*sizes(path)]).T
  times = (times - times[0]) / speedup
  removed = added - np.diff(counts, prepend=0)
  config = diloco_jax.config.default_config()
  config.chaos, config.chaos_speedup = path, speedup
  config.islands, config.steps = 1, int(np.diff(times) @ counts[:-1] / STEP_S)
  config.launch.step_floor_ms, config.metrics.tape_replay_mb = (
    1000 * STEP_S,
    0.0,
  )
  config.sync.limits.report_every_s = config.sync.limits.lease_s / 2
  rows = diloco_jax.run(Task(), config, 'virtual').history['syncer'][:-1]
  exact = wrong = 0
  for row in (x for x in rows if not x['ending']):
    first, last = (bisect.bisect(times, row['t_s'] - x) for x in (MARGIN_S, 0))
    lowest = counts[last - 1] - added[first:last].sum()
    unnoticed = bisect.bisect(times, row['t_s'] - NOTICE_S)
    highest = counts[last - 1] + removed[unnoticed:last].sum()
    exact += lowest == highest
    if not lowest <= row['live'] <= highest:
      wrong += 1
      print(
        f'{row["t_s"]} s: {row["live"]} live, not {lowest:g} to {highest:g}'
      )
  print(f'{wrong} of {len(rows)} counts are wrong; {exact} had to be exact')
  return int(wrong > 0)


if __name__ == '__main__':
  sys.exit(main(sys.argv[1], float(sys.argv[2])))
