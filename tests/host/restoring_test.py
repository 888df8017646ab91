"""What `restoring` gives back to a caller, and what it leaves alone."""

import contextlib
import logging
import signal
import subprocess
import sys

import jax
import pytest

from diloco_jax.host import threads
from diloco_jax.host.restoring import restoring
from diloco_jax.roles import process
from diloco_jax.telemetry import logs
from tests.runtimes.endings.probe import nothing_left


@restoring()
def _change_and_fail():
  process.on_signals(print)
  logs.begin_json('island', 0)
  threads.serve_peers(64)
  raise KeyError


def test_an_error_restores_the_mask_and_a_replaced_log_handler():
  own = logging.StreamHandler()
  with contextlib.ExitStack() as undoing:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    undoing.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
    logging.getLogger().addHandler(own)
    undoing.callback(logging.getLogger().removeHandler, own)
    with nothing_left(), pytest.raises(KeyError):
      _change_and_fail()


def test_a_setting_of_the_task_stays():
  name, before = 'jax_log_compiles', jax.config.jax_log_compiles
  try:
    with restoring():
      jax.config.update(name, not before)
    assert jax.config.jax_log_compiles != before
  finally:
    jax.config.update(name, before)


def test_the_last_of_overlapping_calls_restores():
  with nothing_left(), contextlib.ExitStack() as first:
    first.enter_context(restoring())
    sys.setswitchinterval(0.02)
    with restoring():
      first.close()
      assert sys.getswitchinterval() == pytest.approx(0.02)


def test_a_late_signal_does_not_change_the_exit_code_of_a_command():
  code = """
import atexit, signal
from diloco_jax.host.restoring import restoring
from diloco_jax.host import exiting
from diloco_jax.roles import process
@restoring()
def main():
  process.on_signals(print)
  atexit.register(signal.raise_signal, signal.SIGTERM)
  return 7
exiting.run(main)
"""
  done = subprocess.run([sys.executable, '-c', code], capture_output=True)
  assert (done.returncode, done.stdout) == (7, b'terminated\n')
