"""The `island` command restarts its child after a crash, and only then."""

import signal
import subprocess
import sys

import psutil
import pytest

PROGRAM = """
import os, pathlib, sys, time
from diloco_jax import config as config_lib
from diloco_jax.runtimes.processes import restarting

if not restarting.supervisor.attach():
  sys.exit(restarting.supervise_command())
log = pathlib.Path('starts')
with log.open('a') as file:
  file.write('x')
assert (restarting.supervisor.wait_s < 1000) == (len(log.read_text()) > 1)
action = sys.argv[len(log.read_text())]
if action != 'early':
  config = config_lib.default_config()
  config.launch.restart.update(tries_max=2, backoff_first_s=0.01)
  restarting.supervisor.on_config(config_lib.resolve(config))
if action == 'wait':
  print(flush=True)
  time.sleep(600)
if action == 'kill':
  os.kill(os.getpid(), 9)
sys.exit(1 if action == 'early' else int(action))
"""
pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
  ('actions', 'starts', 'code'),
  [
    ('kill 1 0', 3, 0),
    ('1 1 kill 0', 3, 137),
    ('2 0', 1, 2),
    ('early 0', 1, 1),
  ],
)
def test_only_crashes_are_repeated(tmp_path, actions, starts, code):
  words = [sys.executable, '-c', PROGRAM, *actions.split()]
  assert subprocess.run(words, cwd=tmp_path, check=False).returncode == code
  assert len((tmp_path / 'starts').read_text()) == starts


@pytest.mark.parametrize(
  ('number', 'code'), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)]
)
def test_a_signal_to_the_command_ends_the_child(tmp_path, number, code):
  words = [sys.executable, '-c', PROGRAM, 'wait']
  with psutil.Popen(words, cwd=tmp_path, stdout=subprocess.PIPE) as parent:
    parent.stdout.readline()
    parent.send_signal(number)
    assert parent.stdout.read() == b''  # The child has closed it too.
    assert parent.wait() == code
