"""What batches cost an island, made in its process or by workers.

  python experiments/benchmarks/data.py [--out=FILE] [--rounds=12]

The quickstart's model and text: one island trains alone, on one core as the
launcher pins it, while workers may use every core. Blocks of 50 steps with 0, 1
and 2 workers take turns in random order. Reported are medians over the blocks.
"""

import argparse
import json
import os
import pathlib
import random
import statistics
import sys
import time

ROOT = pathlib.Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))
BLOCK = 50
WORKERS = (0, 1, 2)


def resident_mib(pid: int) -> float:
  """Memory of a process that no other one shares."""
  text = pathlib.Path(f'/proc/{pid}/smaps_rollup').read_text()
  kib = [int(x.split()[1]) for x in text.splitlines() if 'Private' in x]
  return sum(kib) / 1024


def measure(rounds: int) -> list[dict]:
  import multiprocessing

  from diloco_jax import config as config_lib
  from diloco_jax.data import feed
  from diloco_jax.data.samples import Lease
  from diloco_jax.runs import assembly
  from experiments.configs import quickstart

  run = config_lib.resolve(quickstart.get_config())
  task = assembly.make_task(run)
  trainer = assembly.make_trainer(run, task)
  params = trainer.init()
  lease = Lease(0, run.islands, 0, -1)
  trainer.compile(next(task.batches('train', lease)))
  feeds, up_s, memory = {}, {}, {}
  for workers in WORKERS:
    began = time.perf_counter()
    before = {x.pid for x in multiprocessing.active_children()}
    feeds[workers] = feed.start(task.batches('train', lease), workers, 60.0)
    if workers:
      for worker in feeds[workers]._workers:
        worker.ready.wait()
    up_s[workers] = time.perf_counter() - began
    mine = {x.pid for x in multiprocessing.active_children()} - before
    memory[workers] = sum(map(resident_mib, mine))
  steps = {workers: [] for workers in WORKERS}
  waits = {workers: [] for workers in WORKERS}
  rng = random.Random(0)
  for number in range(-1, rounds):  # the first one only warms up
    for workers in rng.sample(WORKERS, len(WORKERS)):
      batches = feeds[workers]
      waited, began = batches.wait_s, time.perf_counter()
      for _ in range(BLOCK):
        params, loss = trainer.step(params, trainer.place(next(batches)))
        loss.block_until_ready()
      if number >= 0:
        steps[workers].append((time.perf_counter() - began) / BLOCK)
        waits[workers].append((batches.wait_s - waited) / BLOCK)
  for each in feeds.values():
    each.close()
  return [
    {
      'workers': workers,
      'step_ms': round(1000 * statistics.median(steps[workers]), 2),
      'step_ms_range': [
        round(1000 * x, 2) for x in (min(steps[workers]), max(steps[workers]))
      ],
      'wait_ms': round(1000 * statistics.median(waits[workers]), 3),
      'up_s': round(up_s[workers], 1),
      'memory_mib': round(memory[workers]),
      'blocks': rounds,
    }
    for workers in WORKERS
  ]


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--rounds', type=int, default=12)
  parser.add_argument('--out', type=pathlib.Path)
  args = parser.parse_args()
  os.environ.setdefault('JAX_PLATFORMS', 'cpu')
  if hasattr(os, 'sched_setaffinity'):
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
  for row in measure(args.rounds):
    print(json.dumps(row))
    if args.out:
      with args.out.open('a') as stream:
        stream.write(json.dumps(row) + '\n')


if __name__ == '__main__':
  main()
