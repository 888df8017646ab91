"""The runs and the sweep of commit c79ef4d load, report and resume."""

import csv
import json
import math
import pathlib

from huggingface_hub import constants
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.training import frozen
from tests.compatibility import archives
from tests.compatibility.c79ef4d import write_runs
from tests.compatibility.stored_run_test import check_resumed_log
from tests.compatibility.stored_run_test import decisions
from tests.compatibility.stored_run_test import digest
from tests.compatibility.stored_run_test import files
from tests.compatibility.stored_run_test import logged_settings
from tests.compatibility.stored_run_test import of_kind

pytestmark = pytest.mark.integration

HERE = pathlib.Path(__file__).parent
FINISHED = ('isoloco', 'sparseloco', 'lora')


@pytest.fixture(autouse=True)
def copy(tmp_path, monkeypatch):
  archives.unpack('c79ef4d', tmp_path)
  monkeypatch.chdir(tmp_path)
  monkeypatch.setattr(constants, 'HF_HUB_CACHE', str(tmp_path / 'hub'))
  monkeypatch.setattr(constants, 'HF_HUB_OFFLINE', True)


def read(name, file):
  return json.loads(pathlib.Path(name, file).read_text('utf-8'))


def command(*words):
  assert main.main(['', *words]) == 0


@pytest.mark.parametrize('name', FINISHED)
def test_it_loads_with_the_same_parameters_and_reports_the_same_totals(name):
  stored, run = read(name, 'summary.json'), serialization.load(name)
  assert schema.config_hash(run) == read(name, 'config.json')['config_hash']
  task, params = diloco_jax.load(name)
  trainable, _ = frozen.split(task, params)
  assert digest(trainable) == stored['params_digest']
  command('report', f'--workdir={name}')
  summary = read(name, 'summary.json')
  for key, value in stored.items():
    same = pytest.approx(value) if isinstance(value, float) else value
    assert summary[key] == same, key


@pytest.mark.parametrize('name', FINISHED)
def test_it_evaluates_to_the_same_loss(name, capsys):
  command('evaluate', f'--workdir={name}')
  loss = float(capsys.readouterr().out.split('loss: ')[1].split()[0])
  assert loss == pytest.approx(read(name, 'summary.json')['eval_loss'], 1e-4)


def test_an_unfinished_run_reports_and_loads():
  merges = of_kind(decisions(pathlib.Path('unfinished')), 'merge')
  assert main.main(['', 'report', '--workdir=unfinished']) == 1  # Not finished.
  assert read('unfinished', 'summary.json')['merges'] == len(merges) >= 7
  assert diloco_jax.load('unfinished').params


@pytest.mark.parametrize('name', write_runs.SETTINGS)
def test_it_resumes(name):
  workdir = pathlib.Path(name)
  before = decisions(workdir)
  settings = (*write_runs.SETTINGS[name], 'steps=32', 'launch.step_floor_ms=50')
  flags = (f'--config.{x}' for x in settings)
  command('train', '--config=config.py', f'--workdir={name}', *flags)
  after = decisions(workdir)
  assert after[: len(before)] == before
  added = after[len(before) :]
  (recovered,) = of_kind(added, 'recovered')
  assert recovered['momentum'] == [True] * 4
  assert name == 'unfinished' or recovered['merges_lost'] == 0
  entries = [x['entry'] for x in of_kind(added, 'admitted') if x['island'] >= 0]
  assert name == 'unfinished' or entries == ['own_checkpoint'] * 2
  old, new = map(logged_settings, (before, added))
  assert new.fingerprint == old.fingerprint
  check_resumed_log(name)
  assert serialization.load(workdir).sync.tensors == 'legacy'
  summary = read(name, 'summary.json')
  assert summary['status'] == 'ok' and math.isfinite(summary['eval_loss'])
  assert summary['global_step'] >= 32


def test_the_adapter_exports():
  command('export', '--workdir=lora', '--out=adapter', '--adapter')
  assert read('adapter', 'adapter_config.json')['r'] == 2


def test_a_sweep_keeps_its_runs():
  def rows():
    with open('sweep/results.csv') as file:
      return list(csv.DictReader(file))

  stored, runs = rows(), files('sweep/runs')
  command(*write_runs.SWEEP)
  # Later versions append columns.
  assert [list(x.items())[: len(stored[0])] for x in rows()] == [
    list(x.items()) for x in stored
  ]
  assert runs.items() <= files('sweep/runs').items()  # Keeping adds a record.
