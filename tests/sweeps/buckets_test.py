"""Sweeps and searches whose directory is a URL, against the emulators."""

import csv
import io
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys

import numpy as np
import pytest

import diloco_jax
from diloco_jax.bucket import manifest
from diloco_jax.bucket import ownership
from diloco_jax.bucket import reading
from diloco_jax.bucket.store import Store
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.identity import starting_model
from diloco_jax.sweeps import buckets
from tests.comparisons import regression
from tests.data import object_store
from tests.sweeps import preempted

ROOT = pathlib.Path(__file__).parents[2]
SETTINGS = {'islands': 2, 'steps': 12, 'sync.period': 4, 'method': 'fedbuff'}


class Bucket:
  def __init__(self, emulator, disk):
    self.emulator, self.disk = emulator, disk
    self.url = f'{emulator.url}/comparison'
    self.store = Store(self.url)

  def lose_disk(self):
    shutil.rmtree(self.disk, ignore_errors=True)

  def table(self, name='results.csv'):
    text = self.store.read(name, 1 << 20).decode('utf-8-sig')
    return list(csv.DictReader(io.StringIO(text)))

  def entries(self, run):
    return manifest.newest(self.store.below(f'{run}/main')).entries

  def sweep(self, task=regression.Task, settings=(), **arguments):
    config = regression.config_of(SETTINGS | dict(settings))
    return diloco_jax.sweep(
      config, self.url, baseline=False, task=task(), **arguments
    )


@pytest.fixture
def bucket(request, tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  with object_store.serve(getattr(request, 'param', 'gs')) as emulator:
    os.environ[locations.STAGING_VARIABLE] = str(tmp_path / 'disk')
    yield Bucket(emulator, tmp_path / 'disk')


class Edited(regression.Task):
  def loss(self, *arguments):
    value, rest = super().loss(*arguments)
    return 2 * value, rest


@pytest.mark.integration
def test_another_machine_keeps_a_run_and_replaces_it_after_an_edit(
  bucket, capsys
):
  (first,) = bucket.sweep()
  assert f'sweep.html in {bucket.url}' in capsys.readouterr().out
  assert {'sweep.html', 'sweep_table.tex', 'loss_by_time.png'} <= {
    *bucket.store.names()
  }
  assert float(bucket.table()[0]['eval_loss']) == first['eval_loss']
  assert not list(bucket.disk.rglob('model'))
  bucket.lose_disk()

  assert bucket.sweep(settings={'mesh.topology': 'h100:8'}) == [first]
  assert '1 of 1 runs are finished' in capsys.readouterr().out
  assert not list(bucket.disk.rglob('model'))
  model = reading.local(f'{bucket.url}/{first["workdir"]}', reading.MODEL)
  files = {x.name: x.read_bytes() for x in RunDir(model).model.glob('_*')}
  assert files
  bucket.lose_disk()

  (second,) = bucket.sweep(Edited)
  assert second['eval_loss'] > 1.5 * first['eval_loss']
  copy = re.search(r'was moved to (\S+)', capsys.readouterr().out)[1]
  assert copy.startswith(f'{bucket.url}/replaced/')
  kept = RunDir(reading.local(copy)).model
  assert {x.name: x.read_bytes() for x in kept.glob('_*')} == files
  assert os.listdir() == ['disk']


@pytest.mark.integration
def test_a_failed_last_upload_costs_no_training(bucket, capsys, monkeypatch):
  os.environ[ownership.LEASE_VARIABLE] = '1'  # It uploads while it trains.
  publish = ownership.Owner.publish

  def failing(owner, entries, *arguments, **more):
    if 'summary.json' in entries:
      raise OSError('the network is down')
    publish(owner, entries, *arguments, **more)

  with monkeypatch.context() as patch:
    patch.setattr(ownership.Owner, 'publish', failing)
    (row,) = bucket.sweep()
  assert 'an incomplete upload' in row['error']
  capsys.readouterr()
  (row,) = bucket.sweep()
  assert row['status'] == 'ok'
  assert '1 of 1 runs are finished' in capsys.readouterr().out


def test_a_second_caller_is_refused(bucket):
  os.environ[ownership.LEASE_VARIABLE] = '1'
  with buckets.viewed(bucket.url, []) as view:
    (view / 'results.csv').write_text('arm\nfirst\n')
    with pytest.raises(UserError, match='another process on this machine'):
      bucket.sweep()
    with pytest.MonkeyPatch.context() as patch:
      patch.setenv(locations.STAGING_VARIABLE, str(bucket.disk / 'other'))
      with pytest.raises(UserError, match='is writing'):
        bucket.sweep()
  assert bucket.table() == [{'arm': 'first'}]


def test_a_caller_that_was_replaced_publishes_nothing(bucket):
  part = bucket.store.below('sweep')

  def paused():
    with buckets.viewed(bucket.url, []) as view:
      (view / 'results.csv').write_text('arm\nstale\n')
      ownership.Owner(part, manifest.newest(part)).claim()

  with pytest.raises(UserError, match='taken it over'):
    paused()
  assert 'results.csv' not in bucket.store.names()


def test_what_is_no_sweep_is_refused_and_kept(bucket):
  bucket.emulator.put('comparison/runs/seed0_a/config.json', b'{}')
  with pytest.raises(UserError, match='that was copied there'):
    bucket.sweep()
  ownership.Owner(bucket.store.below('main'), None).claim()
  with pytest.raises(UserError, match='a directory for a sweep'):
    bucket.sweep()
  assert bucket.store.names('runs/seed0_a') == ['config.json']


def test_a_damaged_run_is_named(bucket):
  bucket.emulator.put(
    'comparison/runs/a/main/manifests/000000000001.json', b'{'
  )
  with pytest.raises(UserError, match=r'runs/a: .* delete them to train it'):
    bucket.sweep()


def test_a_deleted_figure_leaves_the_bucket(bucket):
  for name in 'tuning.pdf', 'notes.txt':
    bucket.emulator.put(f'comparison/{name}', b'old')
  with buckets.viewed(bucket.url, ['tuning.pdf']) as view:
    (view / 'tuning.pdf').unlink()
  assert bucket.store.names() == ['notes.txt', 'sweep']


def test_an_initial_model_that_was_downloaded_again_is_the_same(tmp_path):
  def digest():
    return starting_model.digest(str(tmp_path))

  (tmp_path / 'model.safetensors').write_bytes(b'one')
  first = digest()
  os.utime(tmp_path / 'model.safetensors', (1, 1))
  assert digest() == first
  (tmp_path / 'model.safetensors').write_bytes(b'two')
  assert digest() != first


@pytest.mark.extended
@pytest.mark.parametrize('bucket', object_store.SCHEMES, indirect=True)
def test_a_search_with_two_jobs_continues_on_another_machine(bucket, capsys):
  config = regression.config_of(
    SETTINGS | {'task': 'tests.comparisons.regression:Task'}
  )

  def tune(workdir, **more):
    arms = {'FedBuff': {'method_args.outer_lr': 1.0}}
    return diloco_jax.tune(
      config, workdir, arms=arms, trials=3, seeds=[1], **more
    )

  rows = tune(bucket.url, jobs=2)
  bucket.lose_disk()
  capsys.readouterr()
  assert tune(bucket.url) == rows
  assert 'left]' not in capsys.readouterr().out
  assert tune('local')[0]['best'] == rows[0]['best']
  assert {'table.tex', 'tuning.pdf', 'best_arms.py'} <= {*bucket.store.names()}
  assert 'model' in bucket.entries(bucket.table()[0]['workdir'])
  for trial in bucket.table('trials.csv'):
    assert 'model' not in bucket.entries(trial['workdir'])


@pytest.mark.slow
def test_a_sweep_loses_its_machine_three_times(bucket):
  os.environ[ownership.LEASE_VARIABLE] = '1'
  trained = []
  for doomed in (
    '0 parallel_adamw training',
    '1 parallel_adamw start',
    '2 fedbuff saving',
    '',
  ):
    done = subprocess.run(
      [sys.executable, '-m', preempted.__name__, bucket.url, *doomed.split()],
      cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == (-signal.SIGKILL if doomed else 0), done.stderr
    trained.append(re.findall('trains (.*)', done.stdout))
    bucket.lose_disk()
  assert trained == [
    ['0 fedbuff', '0 parallel_adamw'],
    ['0 parallel_adamw', '1 fedbuff', '1 parallel_adamw'],
    ['1 parallel_adamw', '2 fedbuff'],
    ['2 fedbuff', '2 parallel_adamw'],
  ]
  preempted.sweep('local')
  with open('local/results.csv', encoding='utf-8-sig') as file:
    expected = list(csv.DictReader(file))
  found = bucket.table()
  assert [x['resumes'] for x in found] == ['0', '1', '0', '0', '1', '0']
  for row, other in zip(found, expected, strict=True):
    if row['resumes'] == '0':
      assert row | {'gap_to_parallel': ''} == other | {'gap_to_parallel': ''}
    np.testing.assert_allclose(
      float(row['eval_loss']), float(other['eval_loss']), rtol=0.2
    )
