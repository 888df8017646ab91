"""Starts processes, and ends those that a test leaves behind."""

import os
import subprocess
import sys

import pytest


@pytest.fixture
def start():
  started = []

  def run(*words, **variables):
    started.append(
      subprocess.Popen(
        [sys.executable, '-u', *map(str, words)],
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | variables,
      )
    )
    return started[-1]

  yield run
  for process in started:
    with process:
      process.kill()


@pytest.fixture
def syncer(start, tmp_path):
  def run(settings, *more):
    quiet = {
      'launch.port': 0,
      'metrics.status_port': -1,
      'metrics.tensorboard': False,
    }
    flags = [f'--config.{k}={x}' for k, x in (quiet | settings).items()]
    return start(
      '-m',
      'diloco_jax',
      'syncer',
      '--config=connect',
      f'--workdir={tmp_path}',
      *flags,
      *more,
    )

  return run
