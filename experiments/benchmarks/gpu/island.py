"""Times a real island and its syncer against the bare step, and then kills it.

`diloco-jax train` starts both, with the exchange of the `pretrain_*` configs and with
the default checkpoints and evaluations. The rate is that of the island's own log.
"""

from collections.abc import Callable
from concurrent import futures
import contextlib
import json
import multiprocessing
import pathlib
import subprocess
import sys
import time

import psutil

from diloco_jax import config as config_lib
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import discovery
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.analysis import reader
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import models
from experiments.benchmarks.gpu import step

SETTINGS = {
  'islands': 1,
  'steps': 1_000_000,
  'inner.lr': 3e-4,
  'sync.period': 48,
  'sync.fragments': 8,
  'sync.upload': 'int4',
  'sync.download': 'int4',
  'checkpoint.keep': 1,  # Three checkpoints of 1 B parameters take 51 GB.
}
_TOY_SETTINGS = {'checkpoint.every_s': 1.0, 'launch.step_floor_ms': 10.0}
_UNTIMED_STEPS = 12
_TIMED_S, _TOY_TIMED_S = 50.0, 3.0


def bare_tokens_per_s(name: str) -> float:
  model = models.MODELS[name]
  run = config_lib.resolve(model.config(SETTINGS))
  return step.BareStep(model, run).tokens_per_s()


class Run:
  """A launcher, and what its island has logged."""

  def __init__(self, settings: dict[str, object], folder: pathlib.Path) -> None:
    self.workdir = folder / 'run'
    config = folder / 'config.py'
    config.write_text(
      'from diloco_jax.config import default_config as get_config\n'
    )
    flags = [f'--config.{path}={x}' for path, x in settings.items()]
    command = ['-m', 'diloco_jax', 'train', f'--config={config}', *flags]
    self._launcher = subprocess.Popen(
      [sys.executable, *command, f'--workdir={self.workdir}']
    )

  def rows(self, incarnation: int) -> list[jsonl.Row]:
    path = self.workdir / 'metrics' / 'island_0.jsonl'
    found = reader.read_rows(path) if path.exists() else []
    return [x for x in found if x['incarnation'] == incarnation and x['steps']]

  def has_checkpoint(self) -> bool:
    folder = RunDir(self.workdir).checkpoints_of('island_0')
    return any(x.name.isdecimal() for x in folder.glob('*'))

  def wait_for(self, condition: Callable[[], object]) -> None:
    while not condition():
      if self._launcher.poll() is not None:
        raise RuntimeError('the run has ended')
      time.sleep(0.25)

  def kill_island(self) -> float:
    """Returns the time of the kill on the run's clock."""
    table = json.loads(RunDir(self.workdir).processes.read_text())
    (pid,) = (x['pid'] for x in table if x['role'] == 'island')
    psutil.Process(pid).kill()
    return discovery.clock(self.workdir).now()

  def close(self) -> None:
    """Kills the run, whose export would add nothing to the measurement."""
    with contextlib.suppress(psutil.NoSuchProcess):
      launcher = psutil.Process(self._launcher.pid)
      for process in (launcher, *launcher.children(recursive=True)):
        process.kill()
    for log in sorted(self.workdir.glob('logs/*')):
      print(f'{log.name}:\n{log.read_text(errors="replace")[-4000:]}')


def main(name: str) -> None:
  model, is_toy = models.MODELS[name], name == models.TOY
  # The bare step has a process of its own, which gives the GPU back.
  context = multiprocessing.get_context('spawn')
  with futures.ProcessPoolExecutor(1, context) as pool:
    bare_per_s = pool.submit(bare_tokens_per_s, name).result()
  settings = model.settings | SETTINGS | (_TOY_SETTINGS if is_toy else {})
  settings['data.path'] = model.corpus(job.folder())
  with contextlib.closing(Run(settings, job.folder())) as run:
    run.wait_for(lambda: any(x['step'] > _UNTIMED_STEPS for x in run.rows(1)))
    first = run.rows(1)[-1]
    end_s = first['t_s'] + (_TOY_TIMED_S if is_toy else _TIMED_S)
    run.wait_for(
      lambda: run.has_checkpoint() and run.rows(1)[-1]['t_s'] > end_s
    )
    last = run.rows(1)[-1]
    killed_s = run.kill_island()
    run.wait_for(lambda: run.rows(2))
    after = run.rows(2)[0]
    for row in run.rows(1):
      print({k: row[k] for k in ('t_s', 'step', 'step_time_s', 'exchange_s')})
    start = list(reader.read_rows(RunDir(run.workdir).starts(0)))[-1]
  tokens = last['tokens'] - first['tokens']
  tokens_per_s = tokens / (last['t_s'] - first['t_s'])
  # A row may hold several steps, and is written after the last of them.
  later_s = (after['steps'] - 1) * model.rows * model.length / bare_per_s
  job.finish(
    **job.beside_bare(model, tokens_per_s, bare_per_s),
    timed_s=last['t_s'] - first['t_s'],
    kill_to_step_s=after['t_s'] - later_s - killed_s,
    rejoin=start,
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
