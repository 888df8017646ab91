"""Writes the stored runs with the release on PYTHONPATH. See README.md above."""

import contextlib
import dataclasses
import os
import pathlib
import runpy
import shutil
import socket
import time
from unittest import mock
import urllib.request

import jax
import numpy as np
import portpicker

import diloco_jax
from diloco_jax import main as command_line
from diloco_jax.chaos import plan
from diloco_jax.host.fs import filesystems
from experiments import in_process
from tests.compatibility.d643459 import write_runs as fourth_release
from tests.compatibility.fb0ec495 import write_runs as seventh_release
from tests.data import object_store

_TRAIN = 'train', '--config=config.py'
_RULE = (
  '--config.sync.island_rule=stored_rule:make', '--config.sync.adopt=overwrite',
  '--config.sync.fragments=2',
)  # fmt: skip
_ON_IDS = '--config.data.path=ids', '--config.launch.runtime=one_program'
IN_THREADS = (
  '--config.launch.runtime=threads', '--config.launch.step_floor_ms=100',
)  # fmt: skip
RULE = (*_TRAIN, *_RULE, *IN_THREADS, '--workdir=rule')
PROGRAM = (*_TRAIN, *_RULE, *_ON_IDS, '--workdir=program')
STAGE = (
  *_TRAIN, *_ON_IDS, '--workdir=stage', '--config.init_from=program',
  '--config.data.sequence=8',
)  # fmt: skip
PARALLEL = (
  *_TRAIN, *IN_THREADS, '--workdir=parallel', '--config.preset=data_parallel',
)  # fmt: skip
ASYNC = (
  *_TRAIN, *IN_THREADS, '--workdir=async', '--config.preset=async_diloco',
  '--config.sync.fragments=1',
)  # fmt: skip
_GUARDED = {
  'islands': 3, 'steps': 64, 'sync.fragments': 2,
  'sync.limits.quarantine_s': 10.0,
}  # fmt: skip
OUTLIERS = (
  *_TRAIN, *IN_THREADS, '--workdir=outliers',
  *(f'--config.{k}={x}' for k, x in _GUARDED.items()),
)  # fmt: skip
BUCKET = (*_TRAIN, *IN_THREADS, '--config.checkpoint.keep_every=16')
SWEEP = seventh_release.SWEEP
_SLOWLY = '--config.launch.step_floor_ms=500'
LONGER = '--config.steps=40'


def flat_params(workdir):
  leaves = jax.tree.leaves(diloco_jax.load(workdir).params)
  return np.concatenate([np.ravel(x) for x in leaves])


def write_outliers():
  """Trains in virtual time, where island 2 sends three outliers in a row."""
  config = runpy.run_path('config.py')['get_config']()
  config.update_from_flattened_dict(_GUARDED)
  config.launch.step_floor_ms = 1000
  run = diloco_jax.config.resolve(config)
  fault = plan.Fault(
    28.0, plan.BAD_CONTRIBUTION, 2, lasts=20.0, count=3, how='outlier'
  )
  in_process.run_in_virtual_time(
    run=run,
    task=diloco_jax.make_task(run),
    workdir=pathlib.Path('outliers'),
    world_of=lambda x: dataclasses.replace(x, faults=(fault,)),
  )


def write_rule():
  """Scrapes the run while it trains, so that it stores its counters."""
  port = portpicker.pick_unused_port()
  direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
  words = *RULE, _SLOWLY, f'--config.metrics.status_port={port}'
  with fourth_release.running(*words) as child:
    while child.poll() is None:
      with contextlib.suppress(OSError):
        direct.open(f'http://127.0.0.1:{port}/metrics', timeout=10).read()
      time.sleep(0.5)


def write_program():
  """Also stores the model that the release reaches when it resumes the run."""
  fourth_release.command(*PROGRAM)
  shutil.copytree('program', 'resumed')
  fourth_release.command(*PROGRAM[:-1], '--workdir=resumed', LONGER)
  np.save('resumed_program.npy', flat_params('resumed'))
  shutil.rmtree('resumed')


def write_bucket():
  """Trains in an emulated bucket, and copies its objects into `bucket/`."""
  with (
    mock.patch.object(socket, 'gethostname', return_value='host'),
    object_store.serve('gs') as store,
  ):
    os.environ['DILOCO_JAX_STAGING_DIR'] = 'staging'
    words = *BUCKET, _SLOWLY, f'--workdir={store.url}/run'
    assert command_line.main(['', *words]) == 0
    objects, _ = filesystems.filesystem(store.url)
    for name in objects.find(store.bucket):
      path = pathlib.Path('bucket', name.removeprefix(f'{store.bucket}/run/'))
      path.parent.mkdir(parents=True, exist_ok=True)
      path.write_bytes(objects.cat_file(name))
  shutil.rmtree('staging')


def main():
  seventh_release.write_inputs()
  os.remove('lost_island.py')
  write_outliers()
  write_rule()
  write_program()
  for words in STAGE, PARALLEL, ASYNC, SWEEP:
    fourth_release.command(*words)
  fourth_release.write_sites()
  write_bucket()
  for path in [*pathlib.Path().glob('*/cache')]:
    shutil.rmtree(path)
  for path in pathlib.Path().glob('**/*.html'):
    if path.parts[0] != 'bucket':
      path.unlink()


if __name__ == '__main__':
  main()
