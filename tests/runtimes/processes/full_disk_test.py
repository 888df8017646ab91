"""A run on a small tmpfs that fills up, in a mount namespace of its own."""

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import sys
import time
from unittest import mock

import pytest

from diloco_jax.run_dir import RunDir
from diloco_jax.runs.monitoring import disk_space
from diloco_jax.storage.checkpoints import Stored
from tests.storage.reading import whole


@pytest.mark.parametrize(('checkpoints', 'warnings'), [(3.2, 0), (2.9, 1)])
def test_the_warning_comes_while_two_checkpoints_fit(
  tmp_path, checkpoints, warnings
):
  for folder in ('checkpoints/island_0/7', 'shards/1/checkpoints/syncer/2'):
    (tmp_path / folder).mkdir(parents=True)
    with (tmp_path / folder / 'x').open('wb') as file:
      file.truncate(10**8)
  usage = mock.Mock(free=checkpoints * 2 * 10**8)
  with (
    mock.patch.object(shutil, 'disk_usage', return_value=usage),
    mock.patch.object(disk_space.logs, 'tell') as tell,
  ):
    watch = disk_space.DiskWatch(tmp_path)
    watch.check()
    watch.check()
  assert tell.call_count == warnings


@pytest.mark.extended
@pytest.mark.parametrize('runtime', ['processes', 'threads', 'one_program'])
def test_a_run_continues_once_space_is_freed(tmp_path, runtime, monkeypatch):
  monkeypatch.setenv('PYTHONPATH', str(pathlib.Path(__file__).parents[3]))
  (tmp_path / 'disk').mkdir()
  mounted = [
    'unshare',
    '-rm',
    'sh',
    '-c',
    'mount -t tmpfs -o size=256m x disk && exec "$@"',
    '-',
  ]
  if not shutil.which('unshare') or subprocess.call(
    [*mounted, 'true'], cwd=tmp_path
  ):
    pytest.skip('This needs a mount namespace.')
  subprocess.run(
    [*mounted, sys.executable, __file__, runtime], cwd=tmp_path, check=True
  )


def fill_and_free(runtime):
  run_dir = RunDir(pathlib.Path('disk/run').absolute())
  who = 'program' if runtime == 'one_program' else 'syncer'
  settings = [
    f'launch.runtime={runtime}',
    'steps=1000000',
    'checkpoint.every_s=1',
    'checkpoint.keep=1',
    'metrics.tensorboard=true',
  ]
  settings += ['launch.step_floor_ms=100'] * (who == 'syncer')
  log = pathlib.Path('log')

  def newest():
    return max(
      (int(x.name) for x in run_dir.newest_checkpoints(who)), default=0
    )

  def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
      assert train.poll() is None and time.monotonic() < deadline, (
        log.read_text()
      )
      time.sleep(0.1)

  command = [
    sys.executable,
    '-m',
    'diloco_jax',
    'train',
    '--config=tiny',
    f'--workdir={run_dir.root}',
  ]
  with log.open('w') as out:
    train = subprocess.Popen(
      [*command, *(f'--config.{x}' for x in settings)], stdout=out, stderr=out
    )
  try:
    wait_until(lambda: newest() >= 2)
    assert 'has only' not in log.read_text()
    with open('disk/filler', 'wb', buffering=0) as filler:
      for _ in range(120):  # The run frees a little whenever a save fails.
        with contextlib.suppress(OSError):
          while filler.write(bytes(1 << 20)):
            pass
        time.sleep(0.1)
    wait_until(lambda: 'has only' in log.read_text())
    last = newest()
    assert whole(Stored(run_dir.newest_checkpoints(who)[0])).arrays
    os.unlink('disk/filler')
    wait_until(lambda: newest() > last)
  finally:
    train.terminate()
    code = train.wait()
  assert code == 130, log.read_text()
  assert not json.loads(run_dir.summary.read_text())['faults']


if __name__ == '__main__':
  fill_and_free(sys.argv[1])
