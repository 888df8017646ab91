"""Measures what error feedback as a user's rule adds to an island's step time.

  python -m experiments.benchmarks.island_rule

It prints one JSON line. The CPU time of a step varies by more than the rule costs,
so the step and the exchange are timed separately. The exchange is timed as the
island's whole CPU time in a loop whose step only sleeps and shifts the parameters.
"""

import itertools
import json
import pathlib
import statistics
import tempfile
import time

import jax

import diloco_jax
from diloco_jax import algorithm
from diloco_jax import config as config_lib
from diloco_jax.data.samples import Lease
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from experiments.benchmarks import step_overhead
from experiments.configs import quickstart

SETTINGS = {
  'model.width': 512, 'model.depth': 9, 'model.heads': 8, 'data.batch': 8,
  'data.sequence': 128, 'sync.period': 24, 'sync.fragments': 12, 'sync.upload': 'int4',
}  # fmt: skip
RULE = 'experiments.benchmarks.island_rule:error_feedback'
PERIODS = 3
PAUSE_S = 0.15  # A round ends within the overlap, as it does beside real steps.


def error_feedback(config: config_lib.RunConfig) -> algorithm.IslandRule:
  return algorithm.island_rules.error_feedback(adopt=config.sync.adopt)


def step_s(run: config_lib.RunConfig) -> tuple[PyTree, float]:
  """Returns the parameters and the median CPU time of an inner step."""
  task = assembly.make_task(run)
  trainer = assembly.make_trainer(run, task)
  params, times = trainer.init(), []
  batches = task.batches('train', Lease(0, 1, 0, -1))
  trainer.compile(next(batches))
  for batch in itertools.islice(batches, 5):
    began = time.process_time()
    params, _ = jax.block_until_ready(trainer.step(params, batch))
    times.append(time.process_time() - began)
  return jax.device_get(params), statistics.median(times)


def exchange_s(params: PyTree, period: int, code: dict[str, str]) -> float:
  """Returns the island's CPU time per step, with the syncer in another process."""
  shift = jax.jit(
    lambda x: jax.tree.map(lambda y: y + 1e-4, x), donate_argnums=0
  )
  flags = tuple(f'--config.{k}={x}' for k, x in (SETTINGS | code).items())
  with tempfile.TemporaryDirectory() as folder:
    workdir = pathlib.Path(folder) / 'run'
    syncer = step_overhead.start_syncer(workdir, flags)
    try:
      while not (workdir / 'syncer.address').exists() and syncer.poll() is None:
        time.sleep(0.1)
      address, token = (
        (workdir / x).read_text().strip() for x in ('syncer.address', 'token')
      )
      island = diloco_jax.connect(address, params, token=token, code=code)
      times = []
      for _ in range(2 + PERIODS):
        began = time.process_time()
        for _ in range(period):
          time.sleep(PAUSE_S)
          island.step(shift(island.params), tokens=1)
        times.append(time.process_time() - began)
      island.leave('measured')
    finally:
      syncer.terminate()
      syncer.wait(60)
  return statistics.median(times[2:]) / period  # The first periods compile.


def main() -> None:
  config = quickstart.get_config()
  config.update_from_flattened_dict(SETTINGS)
  run = config_lib.resolve(config)
  params, step = step_s(run)
  without = exchange_s(params, run.sync.period, {})
  added = (
    exchange_s(params, run.sync.period, {'sync.island_rule': RULE}) - without
  )
  row = {
    'parameters': sum(x.size for x in jax.tree.leaves(params)),
    'step_cpu_ms': round(1000 * step),
    'added_cpu_ms': round(1000 * added, 1),
    'added_share': round(added / step, 4),
  }
  print(json.dumps(row))


if __name__ == '__main__':
  main()
