"""Measures the CPU time and peak memory of restarts and readers as a run ages.

  python -m experiments.benchmarks.long_runs --out=FILE [--ages 16,5000,50 ...]

An age is a number of islands, steps and restarts. Each directory comes from
`aged_run`, and is deleted afterwards. Its cache lacks the last `LAG_ROWS` rows,
as after `kill -9`. Times count from the start of a command, and include its
child processes. This needs Linux.
"""

import argparse
from collections.abc import Callable, Iterator
import contextlib
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time
import urllib.request

import portpicker
import psutil

from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.event_log import tape
from experiments.benchmarks import aged_run

LAG_ROWS = 4800  # About 4 MB of logs, after which a run updates its cache.
AGES = ('16,5000,50', '16,500000,5000', '100,50000,500')
Cost = dict[str, float]


class Command:
  """A Python process whose use of resources is sampled while it is awaited."""

  def __init__(self, *words: str) -> None:
    self.process = psutil.Popen([sys.executable, *words], stdout=sys.stderr)
    self._peak_kib = 0

  def _sample(self) -> None:
    with contextlib.suppress(OSError, psutil.Error):
      family = (self.process, *self.process.children())
      text = ''.join(
        pathlib.Path(f'/proc/{x.pid}/status').read_text() for x in family
      )
      self._peak_kib = max(
        self._peak_kib, sum(map(int, re.findall(r'VmHWM:\s*(\d+)', text)))
      )

  def until(self, is_done: Callable[[], object]) -> Cost:
    while not is_done():
      if self._has_ended() and not is_done():
        raise subprocess.CalledProcessError(
          self.process.wait(), self.process.args
        )
      self._sample()
      time.sleep(0.1)
    self._sample()
    cpu_s = sum(
      sum(x.cpu_times()[:4]) for x in (self.process, *self.process.children())
    )
    return {'cpu_s': round(cpu_s, 2), 'peak_mib': self._peak_kib >> 10}

  def _has_ended(self) -> bool:
    return bool(
      os.waitid(
        os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT
      )
    )

  def finish(self, code: int = 0) -> Cost:
    cost = self.until(self._has_ended)
    if self.process.wait() != code:
      raise subprocess.CalledProcessError(
        self.process.returncode, self.process.args
      )
    return cost

  def close(self) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
      self.process.kill()
    self.process.wait()


def cli(*words: str) -> contextlib.closing[Command]:
  return contextlib.closing(Command('-m', 'diloco_jax', *words))


def report(paths: RunDir) -> Cost:
  paths.report.unlink(missing_ok=True)
  with cli('report', f'--workdir={paths.root}') as command:
    cost = command.finish(1)  # The run has not finished.
  assert paths.report.exists()
  return cost


def scrape(port: int) -> str:
  direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
  with (
    contextlib.suppress(OSError),
    direct.open(f'http://127.0.0.1:{port}/metrics') as reply,
  ):
    return reply.read().decode()
  return ''


def next_syncer_merges(paths: RunDir) -> Callable[[], bool]:
  def newest() -> int:
    return next(
      x
      for x in tape.iterate_backwards(paths.syncer_tape)
      if x['kind'] == 'merge'
    )['version'][0]

  before = newest()
  return lambda: newest() > before


def restarts(paths: RunDir, islands: int) -> Iterator[tuple[str, Cost]]:
  """Runs the syncer with one real island, and then `train` with all of them."""
  port = portpicker.pick_unused_port()
  settings = aged_run.SETTINGS | {
    'islands': islands,
    'launch.port': port,
    'launch.step_floor_ms': 500,
  }
  flags = [
    '--config=tiny',
    f'--workdir={paths.root}',
    *(f'--config.{k}={x}' for k, x in settings.items()),
  ]
  with cli(
    'island',
    f'--syncer=127.0.0.1:{port}',
    f'--token_file={paths.token}',
    '--index=3',
  ):
    for name in ('restart_after_kill', 'restart_after_preemption'):
      has_merged = next_syncer_merges(paths)
      with cli('syncer', *flags) as syncer:
        started = syncer.until(has_merged)
        yield name, started
        if name == 'restart_after_kill':
          syncer.process.terminate()
          with paths.lock.open('a') as lock:
            freed = syncer.until(lambda: disk.lock(lock.fileno()))
          ended = syncer.finish(143)
          assert paths.summary.exists()
          for phase, x in (('until_freed', freed), ('until_exit', ended)):
            yield (
              f'preemption_{phase}',
              x | {'cpu_s': round(x['cpu_s'] - started['cpu_s'], 2)},
            )
  has_merged = next_syncer_merges(paths)
  with cli('train', *flags) as train:
    yield 'resume', train.until(has_merged)


def measure(run: aged_run.AgedRun, islands: int) -> Iterator[tuple[str, Cost]]:
  paths = run.paths
  began = time.process_time()
  run.cache_recovery()
  yield 'rebuild_recovery', {'cpu_s': round(time.process_time() - began, 2)}
  yield 'rebuild_summary', report(paths)
  run.advance(LAG_ROWS // islands)
  port = portpicker.pick_unused_port()
  with cli('status', f'--workdir={paths.root}', f'--port={port}') as status:
    yield 'first_scrape', status.until(lambda: scrape(port))
    assert f'diloco_inner_steps_total {run.step * islands}\n' in scrape(port)
  yield 'report', report(paths)
  code = 'import sys, diloco_jax; diloco_jax.load(sys.argv[1])'
  yield 'load', Command('-c', code, str(paths.root)).finish()
  yield from restarts(paths, islands)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--ages', nargs='+', default=AGES)
  parser.add_argument('--out', type=pathlib.Path, required=True)
  args = parser.parse_args()
  with tempfile.TemporaryDirectory() as template, args.out.open('w') as out:
    aged_run.train_template(pathlib.Path(template))
    for age in args.ages:
      islands, steps, count = map(int, age.split(','))
      with tempfile.TemporaryDirectory() as folder:
        run = aged_run.AgedRun(
          pathlib.Path(template), pathlib.Path(folder), islands
        )
        run.advance(steps - LAG_ROWS // islands, count)
        for name, cost in measure(run, islands):
          row = {
            'islands': islands,
            'steps': steps,
            'restarts': count,
            'operation': name,
          }
          print(json.dumps(row | cost), file=out, flush=True)


if __name__ == '__main__':
  main()
