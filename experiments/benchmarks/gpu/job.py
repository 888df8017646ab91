"""What every job does in its own process: it takes its turn, times and reports.

Compiling takes most of a job's time, so the jobs of a part start together. They
measure one by one, once all of them have compiled.
"""

import collections
from collections.abc import Callable, Iterable
import fcntl
import functools
import json
import os
import pathlib
import re
import statistics
import sys
import time
from typing import NoReturn

from experiments.benchmarks.gpu import models

RESULT = 'RESULT '  # It begins the line of a job's log that has its figures.
LOCK_VARIABLE = 'GPU_LOCK'  # The file descriptor that the job has inherited.
CORPUS_VARIABLE = 'GPU_CORPUS'  # The folder in which jobs share token folders.
_KERNELS_SHOWN = 24


def take_turn() -> None:
  """Waits until no other job uses the GPU, and keeps it until this process ends."""
  lock = int(os.environ[LOCK_VARIABLE])
  fcntl.flock(lock, fcntl.LOCK_UN)
  fcntl.flock(lock, fcntl.LOCK_EX)


@functools.cache
def folder() -> pathlib.Path:
  """Returns the job's own folder, which is deleted when it ends."""
  return pathlib.Path(os.environ['TMPDIR'])


def step_seconds(
  step: Callable[[], object], wait: Callable[[], object], seconds: float = 2.0
) -> float:
  """Returns the median over three rounds of the mean time of a step."""

  def timed(steps: int) -> float:
    began = time.perf_counter()
    for _ in range(steps):
      step()
    wait()
    return (time.perf_counter() - began) / steps

  timed(1)
  steps = max(2, min(200, int(seconds / 3 / timed(2))))
  return statistics.median(timed(steps) for _ in range(3))


def print_kernels(launches: Iterable[tuple[str, float]]) -> None:
  """Prints the longest kernels, given each launch of a step and its milliseconds."""
  total: dict[str, float] = collections.defaultdict(float)
  count: collections.Counter[str] = collections.Counter()
  for name, ms in launches:
    kind = re.sub(r'_\d+$', '', name)[:70]
    total[kind] += ms
    count[kind] += 1
  print(f'kernels: {sum(total.values()):.2f} ms in {count.total()} launches')
  for kind in sorted(total, key=total.__getitem__)[::-1][:_KERNELS_SHOWN]:
    print(f'kernels: {total[kind]:8.3f} ms {count[kind]:5} x {kind}')


def speed(model: models.Model, tokens_per_s: float) -> dict[str, float]:
  mfu = tokens_per_s * model.flops_per_token / models.PEAK_FLOPS_PER_S
  return {'tokens_per_s': tokens_per_s, 'mfu': mfu}


def beside_bare(
  model: models.Model, tokens_per_s: float, bare_per_s: float
) -> dict[str, float]:
  return speed(model, tokens_per_s) | {
    'bare_tokens_per_s': bare_per_s,
    'share_of_bare': tokens_per_s / bare_per_s,
  }


def finish(**figures: object) -> NoReturn:
  """Reports the figures, and frees the GPU at once."""
  rounded = {
    name: float(f'{x:.4g}') if isinstance(x, float) else x
    for name, x in figures.items()
  }
  print(RESULT + json.dumps(rounded))
  sys.stdout.flush()
  os._exit(0)
