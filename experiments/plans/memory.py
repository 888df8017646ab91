"""The memory that `plan` expects against that of a real run.

  python experiments/plans/memory.py --out=experiments/plans/memory.jsonl

One island and the syncer train a model of 10 M parameters in one process. At
every few steps all live arrays are counted, of JAX and of NumPy, those that
share memory once; what is compared is the median, and the largest.
"""

import argparse
from collections.abc import Iterator
import gc
import itertools
import json
import os
import pathlib
import statistics
import sys

os.environ.setdefault('JAX_PLATFORMS', 'cpu')
ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

import jax  # noqa: E402
import numpy as np  # noqa: E402

import diloco_jax  # noqa: E402
from diloco_jax import config as config_lib  # noqa: E402
from diloco_jax.config.schema import RunConfig  # noqa: E402
from diloco_jax.data.samples import Lease  # noqa: E402
from diloco_jax.launch import assembly  # noqa: E402
from diloco_jax.launch.planner import estimate  # noqa: E402


def get_run() -> RunConfig:
  """10 M parameters, and so few tokens that a step is short."""
  config = config_lib.default_config()
  config.islands = 1
  config.steps = 36
  config.model.width = 384
  config.model.depth = 6
  config.model.heads = 6
  config.model.scan = True
  config.data.sequence = 32
  config.data.batch = 1
  config.checkpoint.every_s = 0.0
  config.metrics.eval_every_s = 0.0
  config.metrics.eval_tokens = 64
  config.metrics.tensorboard = False
  return config_lib.resolve(config)


def in_use() -> int:
  """Bytes of all live arrays, each piece of memory once."""
  pieces = {
    x.unsafe_buffer_pointer(): x.nbytes
    for x in jax.live_arrays()
    if not x.is_deleted()
  }
  for holder in gc.get_objects():
    for x in arrays(holder):
      while isinstance(x.base, np.ndarray):
        x = x.base
      pieces.setdefault(x.__array_interface__['data'][0], x.nbytes)
  return sum(pieces.values())


def arrays(holder: object) -> Iterator[np.ndarray]:
  """Of NumPy, in an object and in what the collector does not list itself."""
  for x in gc.get_referents(holder):
    if isinstance(x, np.ndarray):
      yield x
    elif isinstance(x, (tuple, dict)) and not gc.is_tracked(x):
      yield from arrays(x)


def measure(run: RunConfig) -> list[int]:
  """Bytes in use on the way of a run, less those before it."""
  known = assembly.TASKS[run.task]
  seen = []

  class Watched(known):
    """Counts now and then when the island takes its next batch."""

    def batches(self, split, lease):
      every = super().batches(split, lease)
      if split == 'test':  # what the model has learnt is of no interest
        return itertools.islice(every, 1)
      return self.watched(every)

    def watched(self, batches):
      for number, batch in enumerate(batches):
        if number >= run.sync.period and number % 3 == 0:
          seen.append(in_use())
        yield batch

  task = Watched(run.model, run.data, run.seed)
  next(task.batches('train', Lease(0, 1, 0, -1)))  # the text is read
  before = in_use()
  diloco_jax.run(task, run, runtime='threads')
  return [x - before for x in seen]


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('--out', type=pathlib.Path)
  args = parser.parse_args()
  run = get_run()
  plan = estimate.make_plan(run, estimate.make_island(run, None))
  seen = measure(run)
  parts = {'chip': plan.chip, 'host': plan.host, 'syncer': plan.syncer}
  planned = sum(sum(part.values()) for part in parts.values())
  line = json.dumps({
    'parameters': plan.parameters, 'parts': parts, 'planned': planned,
    'median': statistics.median(seen), 'largest': max(seen),
    'ratio': round(planned / statistics.median(seen), 3),
  })  # fmt: skip
  print(line)
  if args.out is not None:
    args.out.write_text(line + '\n', encoding='utf-8')


if __name__ == '__main__':
  main()
