"""Runs the package's subcommands as a user does, and watches a training run."""

from collections.abc import Callable, Mapping
import contextlib
import json
import pathlib
import subprocess
import sys
import time

import psutil

from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import discovery
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.analysis import reader
from experiments.benchmarks.gpu import job

_PROGRAM = sys.executable, '-m', 'diloco_jax'


def command(*words: str) -> str:
  """Runs a subcommand, and returns its standard output."""
  output = subprocess.check_output([*_PROGRAM, *words], text=True)
  print(output)
  return output


def start(*words: str) -> subprocess.Popen[bytes]:
  return subprocess.Popen([*_PROGRAM, *words])


def default_config() -> str:
  """Writes a config file that has the package's defaults, and returns its path."""
  path = job.folder() / 'config.py'
  path.write_text(
    'from diloco_jax.config import default_config as get_config\n'
  )
  return str(path)


def flags(config: str, settings: Mapping[str, object]) -> list[str]:
  changes = (f'--config.{path}={x}' for path, x in settings.items())
  return [f'--config={config}', *changes]


class Run:
  """A running `diloco-jax train`, and what its islands have logged."""

  def __init__(self, words: list[str], workdir: pathlib.Path) -> None:
    self.workdir = workdir
    self._launcher = start('train', *words, f'--workdir={workdir}')

  def rows(self, incarnation: int) -> list[jsonl.Row]:
    """Returns the rows of island 0 that have steps."""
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

  def kill(self, role: str, index: int = 0) -> float:
    """Kills a process, and returns the time on the run's clock."""
    table = json.loads(RunDir(self.workdir).processes.read_text())
    own = (x for x in table if (x['role'], x['index']) == (role, index))
    psutil.Process(list(own)[-1]['pid']).kill()
    return discovery.clock(self.workdir).now()

  def summary(self) -> jsonl.Row:
    """Waits for the end of the run, and returns its summary."""
    if code := self._launcher.wait():
      raise RuntimeError(f'the run has exited with code {code}')
    found: jsonl.Row = json.loads(RunDir(self.workdir).summary.read_text())
    return found

  def close(self) -> None:
    """Kills what is left of the run, and prints the end of each log."""
    with contextlib.suppress(psutil.NoSuchProcess):
      launcher = psutil.Process(self._launcher.pid)
      for process in (launcher, *launcher.children(recursive=True)):
        process.kill()
    for log in sorted(self.workdir.glob('logs/*')):
      print(f'{log.name}:\n{log.read_text(errors="replace")[-4000:]}')
