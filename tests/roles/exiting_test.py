"""A process ends with its own exit code while a thread is inside XLA."""

import pathlib
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

PROGRAM = """
import atexit
import threading

from diloco_jax.host import exiting

def main():
  import jax

  atexit.register(print, 'handlers have run')
  busy = threading.Event()

  def compute():
    x, step = jax.numpy.eye(64), jax.jit(lambda x: x @ x)
    while True:
      step(x).block_until_ready()
      busy.set()

  threading.Thread(target=compute, daemon=True).start()
  busy.wait()
  return 7

exiting.run(main)
"""


def test_a_busy_daemon_thread_does_not_abort_the_process():
  done = subprocess.run(
    [sys.executable, '-c', PROGRAM],
    cwd=pathlib.Path(__file__).parents[2],
    capture_output=True,
    text=True,
    check=False,
  )
  assert (done.returncode, done.stdout) == (7, 'handlers have run\n')
  assert 'FATAL' not in done.stderr


_BLOCKED = """
import os, signal, sys

number = getattr(signal, sys.argv[1])
signal.pthread_sigmask(signal.SIG_BLOCK, {number})
from diloco_jax.roles import process  # Its threads inherit the mask.
os.kill(os.getpid(), number)
process.on_signals(print)
"""


@pytest.mark.parametrize(
  ('name', 'reason'), [('SIGINT', 'interrupted'), ('SIGTERM', 'terminated')]
)
def test_a_role_receives_signals_that_its_parent_had_blocked(name, reason):
  command = [sys.executable, '-c', _BLOCKED, name]
  assert subprocess.check_output(command, text=True).strip() == reason


def test_an_interrupt_during_garbage_collection_is_not_lost():
  code = """
import gc, signal, time
from diloco_jax.host import exiting
def callback(phase, info):
  gc.callbacks.clear()
  signal.default_int_handler(signal.SIGINT, None)
def main():
  gc.callbacks.append(callback)
  gc.collect()
  for _ in range(300):
    time.sleep(0.1)
  return 0
exiting.run(main)
"""
  done = subprocess.run([sys.executable, '-c', code], capture_output=True)
  assert (done.returncode, done.stderr) == (130, b'')
