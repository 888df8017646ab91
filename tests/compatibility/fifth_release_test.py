"""The sites, shards and script checkpoints of commit 6b95758 keep working."""

import contextlib
import importlib
import os
import pathlib
import shutil
import subprocess

import jax
import numpy as np
import portpicker
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.config import schema
from diloco_jax.config import serialization
from tests.compatibility import archives
from tests.compatibility import fourth_release_test
from tests.compatibility.d643459 import write_runs as sites
from tests.compatibility.stored_run_test import check_resumed_log
from tests.compatibility.stored_run_test import decisions
from tests.compatibility.stored_run_test import digest
from tests.compatibility.stored_run_test import of_kind
from tests.compatibility.third_release_test import command
from tests.compatibility.third_release_test import read

pytestmark = pytest.mark.integration
write_runs = importlib.import_module('tests.compatibility.6b95758.write_runs')
LONGER = fourth_release_test.LONGER


@pytest.fixture(autouse=True)
def copy(tmp_path, monkeypatch):
  monkeypatch.chdir(archives.unpack('6b95758', tmp_path))
  for name in 'config.py', 'corpus.txt':
    shutil.copy(archives.HERE / 'd643459' / name, tmp_path)
  monkeypatch.setenv('PYTHONPATH', f'{fourth_release_test.ROOT}{os.pathsep}.')
  monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.parametrize('name', ['sites', 'sharded'])
def test_it_reports_the_same_totals(name):
  stored, run = read(name, 'summary.json'), serialization.load(name)
  assert schema.config_hash(run) == read(name, 'config.json')['config_hash']
  fourth_release_test.check_report(name, stored)


@pytest.mark.parametrize('name', ['sites', *sites.SITE_DATA])
def test_each_site_holds_the_global_model(name):
  assert (
    digest(diloco_jax.load(name).params)
    == read('sites', 'summary.json')['params_digest']
  )


def evaluated(capsys, *flags):
  command('evaluate', *flags)
  return pytest.approx(
    float(capsys.readouterr().out.split('loss: ')[1].split()[0]), abs=1e-4
  )


def test_the_sharded_run_evaluates_to_the_same_loss(capsys):
  assert read('sharded', 'summary.json')['eval_loss'] == evaluated(
    capsys, '--workdir=sharded'
  )


def check_resumed(name):
  (recovered,) = of_kind(decisions(pathlib.Path(name)), 'recovered')
  assert recovered['merges_lost'] == 0
  assert all(recovered['momentum'])
  summary = read(name, 'summary.json')
  assert summary['status'] == 'ok'
  assert summary['global_step'] >= fourth_release_test.STEPS
  check_resumed_log(name)


@pytest.mark.slow
@pytest.mark.extended
def test_the_sharded_run_resumes():
  sites.command(*write_runs.SHARDED, LONGER)
  check_resumed('sharded')


@pytest.mark.slow
@pytest.mark.extended
def test_the_sites_resume():
  check_sites_resume()


def check_sites_resume():
  before = [
    x['first_eval_loss'] for x in read('sites', 'summary.json')['sites']
  ]
  address = f'127.0.0.1:{portpicker.pick_unused_port()}'
  os.remove('sites/syncer.address')
  with contextlib.ExitStack() as processes:
    syncer = processes.enter_context(
      sites.running(*sites.SITES, LONGER, f'--advertise={address}')
    )
    sites.wait_for_address(syncer, 'sites')
    for name in sites.SITE_DATA:
      words = f'--syncer={address}', fourth_release_test.PACED
      processes.enter_context(
        sites.running(*sites.island_command(name), *words)
      )
  check_resumed('sites')
  assert len(before) == 2
  assert [
    x['first_eval_loss'] for x in read('sites', 'summary.json')['sites']
  ] == before


def test_the_scripts_folder_loads_and_exports_and_is_not_overwritten(capsys):
  loss = float(pathlib.Path('script.txt').read_text().split()[-1])
  assert loss == evaluated(capsys, '--workdir=script', '--tokens=64')
  command('export', '--workdir=script', '--out=out')
  assert pathlib.Path('out/model.safetensors').exists()
  assert main.main(['', 'train', '--config=tiny', '--workdir=script']) == 2
  assert 'experiments/one_program.py' in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.untimed
def test_the_script_resumes_schedule_free_adamw_to_the_same_model():
  final = diloco_jax.load('script').params
  shutil.rmtree('script/12')
  assert digest(diloco_jax.load('script').params) != digest(final)
  subprocess.run(write_runs.SCRIPT, check=True)
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5),
    diloco_jax.load('script').params,
    final,
  )
