"""Times `diloco-jax sweep` in virtual time against the bare step of one island.

The sweep has one run for each of its jobs, and each run is that of `virtual`. The rate
is that of the time in which all runs have compiled and none has ended.
"""

import collections
import pathlib
import sys
import time

import numpy as np

from diloco_jax.telemetry.analysis import reader
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import launcher
from experiments.benchmarks.gpu import models
from experiments.benchmarks.gpu import step
from experiments.benchmarks.gpu import virtual

_PERIODS, _UNTIMED_PERIODS = 16, 2
_POLL_S = 0.1

Progress = dict[
  int, float
]  # When each step of a run was first seen in its log.


def _watch(words: list[str], workdir: pathlib.Path) -> list[Progress]:
  """Runs the sweep, and returns the progress of each run."""
  seen: dict[pathlib.Path, Progress] = collections.defaultdict(dict)
  with launcher.start('sweep', *words, f'--workdir={workdir}') as process:
    while process.poll() is None:
      for path in workdir.rglob('metrics/island_0.jsonl'):
        if rows := list(reader.read_rows(path)):
          seen[path].setdefault(rows[-1]['step'], time.monotonic())
      time.sleep(_POLL_S)
  if process.returncode:
    raise RuntimeError(f'the sweep has exited with code {process.returncode}')
  return list(seen.values())


def steps_per_s(runs: list[Progress], timed: range) -> tuple[float, float]:
  """Returns the rate of all runs while each is in the timed steps, and that time."""
  runs = [{k: x for k, x in run.items() if k in timed} for run in runs]
  first_s = max(min(run.values()) for run in runs)
  last_s = min(max(run.values()) for run in runs)
  if last_s <= first_s:
    raise RuntimeError('the runs have not trained at the same time')
  steps = 0.0
  for run in runs:
    first, last = np.interp([first_s, last_s], [*run.values()], [*run])
    steps += float(last - first)
  return steps / (last_s - first_s), last_s - first_s


def main(name: str, jobs: str) -> None:
  model = models.MODELS[name]
  period = 24
  settings: dict[str, object] = {
    'islands': virtual.ISLANDS,
    'method': 'decoupled_muloco',
    'steps': _PERIODS * period,
    'sync.period': period,
    'data.path': model.corpus(job.folder()),
    'launch.runtime': 'virtual',
  }
  bare_per_s = step.measure_apart(name, settings)
  words = launcher.flags(launcher.default_config(), model.settings | settings)
  words += [f'--seeds=0:{jobs}', f'--jobs={jobs}', '--nobaseline']
  began = time.monotonic()
  runs = _watch(words, job.folder() / 'sweep')
  wall_s = time.monotonic() - began
  print(runs)
  assert len(runs) == int(jobs), len(runs)
  timed = range(_UNTIMED_PERIODS * period, _PERIODS * period)
  rate, timed_s = steps_per_s(runs, timed)
  tokens_per_s = rate * virtual.ISLANDS * model.rows * model.length
  job.finish(
    **job.beside_bare(model, tokens_per_s, bare_per_s),
    timed_s=timed_s,
    wall_s=wall_s,
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
