"""Runs the TPU launcher in a thread, against the stand-in gcloud."""

import concurrent.futures
import contextlib
import os
import pathlib
import re
import shlex
import shutil
import sys
import threading
from unittest import mock
import zipfile

import pytest

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch import tpu_vm
from diloco_jax.launch.cloud import services
from tests.launch.cloud import gcloud_stand_in

SYNCER = 'diloco-syncer'
TIMEOUT_S = 600  # Only for a test that hangs.


def write_script(path, text):
  path.write_text(f'#!/bin/bash\n{text}\n')
  path.chmod(0o755)


class _AbortedError(Exception):
  pass


class Harness(gcloud_stand_in.Cloud):
  """A cloud, and a folder that looks like a clone of the repository."""

  def __init__(self, root, port):
    for tool in ('flock', 'setsid'):
      if not shutil.which(tool, path=os.defpath):
        pytest.skip(f'the stand-in for systemd needs {tool} from util-linux')
    super().__init__(root / 'cloud')
    self.clone = root / 'clone'
    self.port = port
    self.lines = []
    self.in_process = True  # Calling the stand-in directly saves its start.
    self.before_line = lambda line: None
    self.exit_code = None
    self.paused = threading.Lock()  # No command runs while a test holds it.
    self._run_line = tpu_vm.run_line
    self._changed = threading.Condition()
    self._pool = concurrent.futures.ThreadPoolExecutor(1)
    self._is_aborted = False
    (self.clone / 'dist').mkdir(parents=True)
    (self.clone / 'constraints.txt').write_text('flax==1\n')
    with zipfile.ZipFile(self.clone / 'dist' / services.WHEEL, 'w') as wheel:
      wheel.writestr('diloco_jax/__init__.py', '')
    self.tools = self.root / 'bin'
    self.tools.mkdir(parents=True)
    (self.root / 'newest').write_text('jax==1\n')
    stand_in = shlex.join(
      [sys.executable, '-I', '-S', gcloud_stand_in.__file__]
    )
    write_script(self.tools / 'gcloud', f'exec {stand_in} "$@"')
    write_script(self.tools / 'python', 'test "$2 $3" = "pip wheel"')

  @contextlib.contextmanager
  def installed(self):
    """Inside, the launcher can reach only the stand-ins."""
    path = {'PATH': f'{self.tools}:{os.defpath}', 'CLOUD': str(self.root)}
    with (
      contextlib.chdir(self.clone),
      mock.patch.dict(os.environ, path),
      mock.patch.object(tpu_vm, 'run_line', self._shell),
    ):
      try:
        yield self
      finally:
        self.abort()
        self._pool.shutdown()
        for host in self.root.glob('hosts/*'):
          self.power_off(host.name)

  def _shell(self, line):
    if self._is_aborted:
      raise _AbortedError
    try:
      self.before_line(line)
      with self.paused:
        found = re.match(r'(?:(\w+)=(\w+) )?gcloud ', line)
        if not (self.in_process and found):
          return self._run_line(line)
        return self.run(shlex.split(line[found.end() :]), {found[1]: found[2]})
    except gcloud_stand_in.GcloudError as e:
      raise UserError([Problem('gcloud', str(e), '', '')]) from e
    finally:
      with self._changed:
        self.lines.append(line)
        self._changed.notify_all()

  def start(self, *flags):
    """Starts the launcher. Later flags replace these defaults."""
    defaults = (
      '--config=tiny --project=p --zone=a --slices=1 --look_every_s=0.02'
    )
    words = [*defaults.split(), f'--port={self.port}', *flags]
    self._is_aborted = False
    self.exit_code = self._pool.submit(tpu_vm.main, words)
    self.exit_code.add_done_callback(self._notify)

  def _notify(self, _):
    with self._changed:
      self._changed.notify_all()

  def abort(self):
    """Ends the launcher and its threads, and leaves the machines running."""
    self._is_aborted = True
    if self.exit_code is not None:
      self.exit_code.exception(TIMEOUT_S)
    for thread in threading.enumerate():
      if thread.name.startswith('machine_'):
        thread.join(TIMEOUT_S)

  def until(self, condition):
    """Waits until `condition` holds after one of the launcher's commands."""
    with self._changed:
      assert self._changed.wait_for(
        lambda: self.exit_code.done() or condition(), TIMEOUT_S
      )
    assert not self.exit_code.done() or condition(), self.exit_code.result()

  def wait(self):
    """Returns the launcher's exit code."""
    return self.exit_code.result(TIMEOUT_S)

  def count(self, *texts):
    """Returns how many of the lines so far contain all of `texts`."""
    return sum(all(x in line for x in texts) for line in list(self.lines))

  def read(self, name, path, worker=0):
    """Returns a host's file, or '' if there is none."""
    try:
      return pathlib.Path(self.home(name, worker), path).read_text()
    except FileNotFoundError:
      return ''
