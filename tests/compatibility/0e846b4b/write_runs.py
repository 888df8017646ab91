"""Writes the stored runs with the release on PYTHONPATH. See README.md above."""

import contextlib
import functools
import itertools
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time
from unittest import mock

import portpicker
import psutil
import stored_commands
import stored_task

from diloco_jax import main as command_line
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.training.train_step import TrainStep
from tests.compatibility.d643459 import write_runs as fourth_release


@contextlib.contextmanager
def interrupted(steps):
  """Presses Ctrl-C once the islands have together taken that many steps."""
  counter = itertools.count()

  def counting(owner, name, islands):
    step = getattr(owner, name)

    def counted(*args):
      if steps in [next(counter) for _ in range(islands)]:
        signal.raise_signal(signal.SIGINT)
      return step(*args)

    return mock.patch.object(owner, name, counted)

  with (
    counting(TrainStep, '__call__', 1),
    counting(Program, 'step', 2),
    contextlib.suppress(KeyboardInterrupt),
  ):
    yield
  assert next(counter) > steps, 'The run has finished before the interrupt.'


def write_interrupted_command(name):
  words = stored_commands.train(name)
  with interrupted(22 if 'job' in name else 44):
    assert command_line.main(['', *words]) == 130


def write_interrupted_call(name):
  with interrupted(22 if 'job' in name else 44):
    stored_task.train(name)


def write_killed():
  """Sends SIGKILL to all processes of a run, once each has a checkpoint."""
  log = pathlib.Path('killed/tape/syncer.jsonl')
  words = sys.executable, '-m', 'diloco_jax', *stored_commands.train('killed')
  with subprocess.Popen(words) as launcher:
    while not log.exists() or log.read_text().count('"kind":"merge"') < 10:
      assert launcher.poll() is None
      time.sleep(0.05)
    children = psutil.Process(launcher.pid).children(recursive=True)
    for process in launcher, *children:
      process.kill()
  psutil.wait_procs(children, timeout=10)


def write_sites():
  advertise = f'--advertise=127.0.0.1:{portpicker.pick_unused_port()}'
  invite = functools.partial(
    fourth_release.command, 'invite', '--workdir=sites'
  )
  with fourth_release.running(*stored_commands.SYNCER, advertise) as syncer:
    fourth_release.wait_for_address(syncer, 'sites')
    for name, words in stored_commands.INVITATIONS.items():
      invite(f'--name={name}', f'--out={name}.invite', *words)
    invite('--revoke=revoked')
    with contextlib.ExitStack() as islands:
      for name in stored_commands.SITES:
        words = stored_commands.island(name)
        islands.enter_context(
          fourth_release.running(*words, '--config.launch.step_floor_ms=300')
        )


def write_stages():
  stored_task.train('stages', islands=3, steps=24)
  stored_task.train('stages')


def write_tune():
  """Interrupts the fourth trial, of 48 steps each."""
  with interrupted(3 * 48 + 25):
    stored_task.tune()


def writers():
  """Returns the function that writes each folder."""
  commands = {
    x: functools.partial(write_interrupted_command, x)
    for x in stored_commands.RUNS
  }
  calls = {
    x: functools.partial(write_interrupted_call, x)
    for x in stored_task.INTERRUPTED
  }
  others = {
    'killed': write_killed,
    'sites': write_sites,
    'virtual': functools.partial(stored_task.train, 'virtual'),
    'stages': write_stages,
    'sweep': stored_task.sweep,
    'tune': write_tune,
  }
  tokenize = functools.partial(
    fourth_release.command, *stored_commands.TOKENIZE
  )
  return {'tokens': tokenize} | commands | calls | others


def main():
  signal.signal(signal.SIGINT, signal.default_int_handler)
  os.utime('corpus.txt', (1_700_000_000, 1_700_000_000))
  for name, write in writers().items():
    if not os.path.exists(name):
      write()
  for path in [*pathlib.Path().glob('*/cache')]:
    shutil.rmtree(path)
  for pattern in '*.html', '*.png', '*.svg', '*.pdf':
    for path in pathlib.Path().rglob(pattern):
      path.unlink()


if __name__ == '__main__':
  main()
