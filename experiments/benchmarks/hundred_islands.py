"""Runs 100 islands on real connections, with crashes and a hang.

  python -m experiments.benchmarks.hundred_islands --workdir=runs/hundred

Each island is a `connect` loop in a thread, whose step is a wait and an SGD update.
A run of ten islands is the baseline. It prints one JSON line for each run. With
--starts=N, it only starts all islands together N times.
"""

import argparse
from collections.abc import Callable, Iterator
import contextlib
import itertools
import json
import os
import pathlib
import socket
import subprocess
import sys
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import psutil

import diloco_jax
from diloco_jax.pytrees import PyTree

MODULE = 'experiments.benchmarks.hundred_islands'
STEP_S, STEPS, TENSORS, SIZE = 2.0, 80, 8, 30_000
HANGS_AT = 55  # Island 0 stops calling after this step.


class Task:
  """The islands' model, as `plan` needs it."""

  def __init__(self, config: object = None):
    del config

  def init(self, key: object) -> PyTree:
    return {f'w{k}': jnp.zeros(SIZE) for k in range(TENSORS)}, {}

  def loss(self, params: PyTree, state: PyTree, *_: object) -> PyTree:
    return sum(jnp.mean((1 - x) ** 2) for x in params.values()), (state, {})

  def batches(self, split: str, lease: object) -> Iterator[np.ndarray]:
    return itertools.repeat(np.zeros((8, 1), np.float32))


@jax.jit
def _step(params: PyTree) -> PyTree:
  return jax.tree.map(lambda x: x + 0.02 * (1 - x), params), Task().loss(
    params, {}
  )[0]


def _loop(folder: pathlib.Path, index: int) -> None:
  """Trains one island, and logs the time of its start and of each step."""
  address, token = (
    (folder / 'run' / x).read_text() for x in ('syncer.address', 'token')
  )
  island = diloco_jax.connect(
    address, Task().init(None)[0], token=token, index=index
  )
  with (folder / f'{index}.times').open('a', buffering=1) as times:
    for step in itertools.count():
      if island.should_stop:
        return
      times.write(f'{time.time()}\n')
      time.sleep(3600 if (index, step) == (0, HANGS_AT) else STEP_S)
      params, loss = _step(island.params)
      island.step(params, tokens=1, loss=loss)


class _Run(contextlib.ExitStack):
  """The processes of one run."""

  def __init__(self, folder: pathlib.Path, islands: int):
    super().__init__()
    folder.mkdir(parents=True)
    self.folder, self.islands, self.peak = folder, islands, 0
    with socket.create_server(('127.0.0.1', 0)) as free:
      port = free.getsockname()[1]
    settings = f'islands={islands} steps={STEPS} sync.fragments=4 sync.period=8 launch.port={port} metrics.status_port=-1'
    self.flags = [
      '--config=connect',
      *(f'--config.{x}' for x in settings.split()),
    ]

  def _start(self, name: str, *words: str) -> psutil.Popen:
    with (self.folder / f'{name}.log').open('a') as log:
      process = psutil.Popen(
        [sys.executable, '-m', *words], stdout=log, stderr=log
      )
    self.callback(lambda: process.poll() is None and process.kill())
    return process

  def start_syncer(self) -> None:
    self.syncer = self._start(
      'syncer',
      'diloco_jax',
      'syncer',
      f'--workdir={self.folder}/run',
      *self.flags,
    )

  def start_loops(self, first: int, end: int) -> psutil.Popen:
    return self._start(
      'loops',
      MODULE,
      f'--workdir={self.folder}',
      '--loops',
      str(first),
      str(end),
    )

  def start(self) -> psutil.Popen:
    """Waits until all have joined, and returns the process of the last tenth."""
    self.start_syncer()
    self.wait((self.folder / 'run/syncer.address').exists)
    bounds = [self.islands * x // 10 for x in (0, 3, 6, 9, 10)]
    loops = [self.start_loops(*x) for x in itertools.pairwise(bounds)]
    self.wait(lambda: len([*self.folder.glob('*.times')]) == self.islands)
    return loops[-1]

  def wait(self, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 240
    while not is_done():
      assert time.monotonic() < deadline, f'see the logs in {self.folder}'
      with contextlib.suppress(psutil.Error):
        self.peak = max(self.peak, self.syncer.memory_info().rss)
      time.sleep(0.2)

  def times(self, index: int) -> list[float]:
    return [*map(float, (self.folder / f'{index}.times').read_text().split())]

  def reach(self, step: int) -> np.ndarray:
    """Waits for a step, and returns the syncer's CPU seconds and all steps."""
    self.wait(lambda: len(self.times(1)) > step)
    return np.array(
      [
        sum(self.syncer.cpu_times()[:2]),
        sum(len(self.times(k)) for k in range(self.islands)),
      ]
    )


def _command(*words: str) -> str:
  # `plan` exits with 1, because it expects a process for each island.
  command = [sys.executable, '-m', 'diloco_jax', *words]
  return subprocess.run(
    command, stdout=subprocess.PIPE, text=True, check=words[0] != 'plan'
  ).stdout


def measure(run: _Run) -> dict[str, object]:
  victims, others = run.start(), range(1, run.islands * 9 // 10)
  began = run.reach(8)
  cpu_s, steps = run.reach(24) - began
  row: dict[str, object] = {
    'islands': run.islands,
    'cpu_ms_per_step': round(1000 * cpu_s / steps, 2),
  }
  if run.islands > 10:
    victims.kill()
    run.start_loops(others.stop, run.islands)
    run.reach(40)
    run.syncer.kill()
    run.syncer.wait()
    run.start_syncer()
    run.wait(lambda: run.syncer.poll() is not None)
    times = [run.times(k) for k in others]
    summary = json.loads((run.folder / 'run/summary.json').read_text())
    row |= {
      'exit_after_budget_s': round(time.time() - max(x[-1] for x in times), 1),
      'least_step_rate': round(
        min(np.diff(x[8:24]).mean() / np.diff(x[24:]).mean() for x in times), 3
      ),
      **{
        x: summary[x]
        for x in ('status', 'effective_h', 'tokens_trained', 'tokens_merged')
      },
      'replay': _command('replay', f'--workdir={run.folder}/run').strip(),
    }
  run.close()
  plan = json.loads(
    _command('plan', '--json', *run.flags, f'--config.task={MODULE}:Task')
  )
  return row | {
    'peak_mib': run.peak >> 20,
    'planned_mib': plan['peak_resident_bytes']['syncer'] >> 20,
  }


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--workdir', type=pathlib.Path, required=True)
  parser.add_argument('--starts', type=int, default=0)
  parser.add_argument('--loops', type=int, nargs=2, help=argparse.SUPPRESS)
  args = parser.parse_args()
  if args.loops:
    loops = [
      threading.Thread(target=_loop, args=(args.workdir, k))
      for k in range(*args.loops)
    ]
    for method in (threading.Thread.start, threading.Thread.join):
      for loop in loops:
        method(loop)
    os._exit(0)
  for k in range(args.starts):
    with _Run(args.workdir / f'start_{k}', 100) as run:
      began = time.monotonic()
      run.start()
      print(
        json.dumps({'all_joined_s': round(time.monotonic() - began, 1)}),
        flush=True,
      )
  for islands in () if args.starts else (100, 10):
    with _Run(args.workdir / str(islands), islands) as run:
      print(json.dumps(measure(run)), flush=True)


if __name__ == '__main__':
  main()
