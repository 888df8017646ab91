"""The `island` command restarts its child after a crash or a stall, and only then."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from diloco_jax.runtimes.processes import restarting

PROGRAM = """
import os, pathlib, sys, time
from diloco_jax import config as config_lib
from diloco_jax.runtimes.processes import restarting

if not restarting.supervisor.attach():
  sys.exit(restarting.supervise_command())
log = pathlib.Path('starts')
with log.open('a') as file:
  file.write('x')
supervisor, starts = restarting.supervisor, len(log.read_text())
inherited = supervisor.inherited.access, supervisor.inherited.lost_at
assert inherited == (('secret', 5.0) if starts > 1 else ('', None))
assert supervisor.inherited.stall_count == sys.argv[1:starts].count('stall')
supervisor.on_access('secret')
supervisor.heartbeat(600.0, 5.0)
action, *modifiers = sys.argv[starts].split('+')
if action != 'early':
  config = config_lib.default_config()
  config.launch.restart.update(tries_max=2, backoff_first_s=0.01, forgive_s=0.0)
  supervisor.on_config(config_lib.resolve(config))
if 'trained' in modifiers:
  supervisor.on_step()
if 'dismissed' in modifiers:
  supervisor.on_dismissed()
if action == 'stall':
  supervisor.heartbeat(0.1, 5.0)
  time.sleep(600)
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
    ('stall 0', 2, 0),
    ('stall kill 0', 3, 0),
    ('1 1 1+trained 0', 4, 0),
    ('kill+dismissed 0', 1, 137),
  ],
)
def test_only_crashes_are_repeated(tmp_path, actions, starts, code):
  words = [sys.executable, '-c', PROGRAM, *actions.split()]
  assert subprocess.run(words, cwd=tmp_path, check=False).returncode == code
  assert len((tmp_path / 'starts').read_text()) == starts


@pytest.mark.parametrize(
  ('action', 'code'), [('2+dismissed', 0), ('0', 143), ('2', 2)]
)
def test_a_managed_job_succeeds_only_if_it_is_dismissed(tmp_path, action, code):
  words = [sys.executable, '-c', PROGRAM, action]
  variables = os.environ | {restarting.MANAGED_JOB: '1'}
  done = subprocess.run(words, cwd=tmp_path, env=variables, check=False)
  assert done.returncode == code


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
