"""A run in a bucket that only Prometheus watches, through one trouble after another.

Each recorded scrape stands for a minute, and so does each second of an age. While
the run trains, one scrape is recorded for each new step, so that a busy machine
does not look like a stall.
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import time
import urllib.request

import psutil
import pytest

import diloco_jax
from diloco_jax.bucket import losses
from diloco_jax.bucket import ownership
from diloco_jax.bucket import reading
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from tests.data import object_store
from tests.status import promtool

KEEP_EVERY = 20
STEP, AGE = 'diloco_global_step', 'diloco_upload_age_seconds'
# The disk exists only for the processes of one machine, and ends with them.
MOUNTED = (
  'unshare',
  '-rm',
  'sh',
  '-c',
  'mount -t tmpfs -o size=2200m x disk && exec "$@"',
  '-',
)


class Machine:
  def __init__(self, url, port, steps):
    settings = (
      f'steps={steps} launch.runtime=processes launch.step_floor_ms=250 data.path=text.txt'
      f' checkpoint.every_s=2 checkpoint.keep_every={KEEP_EVERY} inner.schedule=constant'
      f' metrics.status_port={port} metrics.eval_every_s=0 metrics.final_eval_tokens=64'
      ' metrics.tape_segment_mb=0.1'
    )
    command = [
      *MOUNTED,
      sys.executable,
      '-m',
      'diloco_jax',
      'train',
      '--config=tiny',
    ]
    command += [
      f'--workdir={url}',
      *(f'--config.{x}' for x in settings.split()),
    ]
    self.log = pathlib.Path(f'{steps}.log')
    own = {locations.STAGING_VARIABLE: os.path.abspath('disk')}
    with self.log.open('w') as log:
      self.process = subprocess.Popen(
        command, env=os.environ | own, stdout=log, stderr=log
      )
    self.disk = pathlib.Path(f'/proc/{self.process.pid}/cwd/disk')
    self._address = f'http://127.0.0.1:{port}/metrics'

  def scrape_when(self, condition):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(1000):
      assert self.process.poll() is None, self.log.read_text()
      with (
        contextlib.suppress(OSError, KeyError),
        direct.open(self._address) as reply,
      ):
        pairs = re.findall(
          r'^(diloco.*) (\S+)$', reply.read().decode(), re.MULTILINE
        )
        found = {
          k: float(x) * (60 if 'age_seconds' in k else 1) for k, x in pairs
        }
        if condition(found):
          return found
      time.sleep(0.2)
    raise TimeoutError(self.log.read_text())

  def close(self):
    if self.process.poll() is None:
      launcher = psutil.Process(self.process.pid)
      launcher.suspend()
      for process in (*launcher.children(recursive=True), launcher):
        with contextlib.suppress(psutil.NoSuchProcess):
          process.kill()
    self.process.wait()


class Recording:
  """The scrapes, and the alerts that must fire after each."""

  def __init__(self):
    self.scrapes = []
    self.firing = {}

  def add(self, scrape, *alerts):
    self.firing[len(self.scrapes)] = alerts
    self.scrapes.append(scrape)

  def train(self, machine, minutes, *alerts):
    for _ in range(minutes):
      moved = machine.scrape_when(
        lambda x: x[STEP] > self.scrapes[-1].get(STEP, 0)
      )
      self.add(moved, *alerts)

  def series(self):
    return {
      name: ' '.join(
        f'{x[name]:f}' if name in x else 'stale' for x in self.scrapes
      )
      for name in set().union(*self.scrapes)
    }


def suffer(machine, login, seen):
  seen.add(machine.scrape_when(bool))
  machine.scrape_when(lambda x: x[STEP] > KEEP_EVERY)
  seen.train(machine, 3)
  (folder,) = machine.disk.glob('*/main/run')

  login.expire()
  machine.scrape_when(lambda x: x[AGE] > 1800)
  seen.train(machine, 2, 'DilocoUploadsStale')
  renewed_at = time.time()
  login.renew()
  machine.scrape_when(lambda x: x[AGE] / 60 < time.time() - renewed_at - 1)
  seen.train(machine, 2)

  for parent, _, names in os.walk(folder):
    for path in (pathlib.Path(parent, x) for x in names):
      with contextlib.suppress(FileNotFoundError):
        if path.stat().st_mtime < renewed_at - 10:
          path.unlink()
  machine.scrape_when(lambda _: RunDir(folder).config.exists())
  names = os.listdir(RunDir(folder).milestones)
  newest = RunDir(folder).milestone(
    max(int(x) for x in names if x.isdecimal()), 0
  )
  machine.scrape_when(lambda _: newest.exists())
  seen.train(machine, 2)

  with (machine.disk / 'filler').open('wb') as file:
    os.posix_fallocate(
      file.fileno(), 0, shutil.disk_usage(folder).free - (32 << 20)
    )
  machine.scrape_when(lambda _: not newest.exists())
  seen.train(machine, 5)
  seen.train(machine, 2, 'DilocoDiskLow')
  with contextlib.suppress(OSError):
    (machine.disk / 'rest').write_bytes(bytes(64 << 20))
  seen.add(
    machine.scrape_when(lambda x: x['diloco_disk_free_bytes'] < 16 << 20),
    'DilocoDiskLow',
  )
  assert machine.log.read_text().count('token has expired') == 1


@pytest.mark.slow
@promtool.needed
def test_nothing_is_lost_and_the_right_alerts_fire(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  (tmp_path / 'disk').mkdir()
  if not shutil.which('unshare') or subprocess.call([*MOUNTED, 'true']):
    pytest.skip('This needs a mount namespace.')
  (tmp_path / 'text.txt').write_text('the quick brown fox\n' * 5000)
  with socket.create_server(('127.0.0.1', 0)) as free:
    port = free.getsockname()[1]
  seen = Recording()
  with object_store.serve('s3') as store:
    os.environ[ownership.LEASE_VARIABLE] = '3'
    os.environ[locations.STAGING_VARIABLE] = str(tmp_path / 'reader')
    os.environ['PYTHONPATH'] = str(pathlib.Path(diloco_jax.__file__).parents[1])
    url, login = f'{store.url}/run', object_store.Login(store, tmp_path)
    with contextlib.closing(Machine(url, port, 100_000)) as first:
      suffer(first, login, seen)
    for minute in range(20):
      seen.add({}, *['DilocoUnreachable'] * (minute >= 15))
    saved = losses.saved_step(reading.local(url))
    assert saved >= seen.scrapes[5][STEP]  # That is the end of the outage.
    steps = int(seen.scrapes[-21][STEP]) + KEEP_EVERY
    outcome = f'diloco_outcome{{run="{url}"}}'
    with contextlib.closing(Machine(url, port, steps)) as second:
      seen.add(second.scrape_when(bool))
      seen.train(second, 2)
      seen.add(second.scrape_when(lambda x: x[outcome] == 0))
      assert second.process.wait() == 0
    for _ in range(60):
      seen.add({})
    assert f'step {saved}' in second.log.read_text()
    result = RunDir(reading.local(url))
    assert json.loads(result.summary.read_text())['status'] == 'ok'
    for step in range(KEEP_EVERY, steps + 1, KEEP_EVERY):
      assert diloco_jax.load(url, step=step).params
  promtool.check(seen.series(), seen.firing, tmp_path)
