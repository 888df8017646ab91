"""The island rules, guard logs and records of commit bf78f2da keep working."""

import pathlib
import shutil
import sys

import numpy as np
import pytest

import diloco_jax
from diloco_jax.bucket import reading
from diloco_jax.config import model_record
from diloco_jax.config import serialization
from diloco_jax.host.fs import folders
from diloco_jax.host.fs import locations
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.status import dashboard
from tests.compatibility import archives
from tests.compatibility import fifth_release_test
from tests.compatibility import fourth_release_test
from tests.compatibility.bf78f2da import stored_rule
from tests.compatibility.bf78f2da import write_runs
from tests.compatibility.seventh_release_test import last_version
from tests.compatibility.stored_run_test import check_resumed_log
from tests.compatibility.stored_run_test import decisions
from tests.compatibility.stored_run_test import digest
from tests.compatibility.stored_run_test import of_kind
from tests.compatibility.third_release_test import command
from tests.compatibility.third_release_test import read
from tests.data import object_store

pytestmark = pytest.mark.integration
RUNS = ('rule', 'program', 'stage', 'parallel', 'async', 'outliers', 'sites')


@pytest.fixture(autouse=True)
def copy(tmp_path, monkeypatch):
  monkeypatch.chdir(archives.unpack('bf78f2da', tmp_path))
  for name in 'config.py', 'corpus.txt':
    shutil.copy(archives.HERE / 'd643459' / name, tmp_path)
  monkeypatch.setenv('PYTHONPATH', str(fourth_release_test.ROOT))
  monkeypatch.setitem(sys.modules, 'stored_rule', stored_rule)


@pytest.fixture
def bucket(tmp_path, monkeypatch):
  monkeypatch.setenv(locations.STAGING_VARIABLE, str(tmp_path / 'staging'))
  with object_store.serve('gs') as store:
    yield store.upload(tmp_path / 'bucket', 'run')


def test_the_runs_load_and_report_the_same_totals():
  for name in RUNS:
    fourth_release_test.check_loads_and_reports(name)


def test_the_references_are_read_from_a_log_with_a_quarantine():
  lines = decisions(pathlib.Path('outliers'))
  refused = [(x['island'], x['reason']) for x in of_kind(lines, 'refused')]
  assert refused == [(2, 'outlier')] * 3
  assert [x['island'] for x in of_kind(lines, 'quarantined')] == [2]
  logged = {
    island: (norm, steps)
    for x in of_kind(lines, 'merge')
    if x['fragment'] == 0
    for island, norm, steps in x.get('references', ())
  }
  assert len(logged) == 3
  assert last_version('outliers').references == logged


def test_the_model_record_keeps_the_facts_of_an_earlier_stage():
  shutil.rmtree('program')
  assert serialization.load('stage').data.sequence == 8
  record = model_record.read(pathlib.Path('stage'))
  assert (record.context, record.has_token_ids) == (16, True)
  assert not model_record.read(pathlib.Path('rule')).has_token_ids


def test_the_counters_keep_their_names_and_do_not_fall():
  stored = read('rule', 'metrics/counters.json')
  assert stored['diloco_merges_total'] > 0
  board = dashboard.Board(pathlib.Path('rule'))
  assert {x: board.scrapes.counter(x, 0) for x in stored} == stored
  served = {x.rpartition(' ')[0] for x in board.metrics().splitlines()}
  assert served >= stored.keys()


def test_the_bucket_loads_and_counts_its_files(bucket):
  folder = reading.local(bucket)
  stored = read(folder, 'summary.json')['params_digest']
  assert digest(diloco_jax.load(bucket).params) == stored
  assert digest(diloco_jax.load(bucket, step=16).params) != stored
  assert folders.is_complete(folder / 'model')
  (folder / 'model/_METADATA').unlink()
  assert folders.is_complete(folder / 'model') is False


def resume(location, words, steps=40):
  """Checks that a run continues from its end, and returns the new decisions."""
  before = decisions(reading.local(location))
  command(*words, f'--config.steps={steps}')
  folder = reading.local(location)
  after = decisions(folder)
  assert after[: len(before)] == before
  added = after[len(before) :]
  assert [x['merges_lost'] for x in of_kind(added, 'recovered')] == [0]
  run, summary = serialization.load(folder), read(folder, 'summary.json')
  assert run.data.reader == 3
  assert summary['status'] == 'ok' and summary['global_step'] >= steps
  check_resumed_log(location)
  return added


@pytest.mark.slow
def test_the_islands_resume_with_the_state_of_their_rule(monkeypatch):
  take_up, states = Exchange.take_up, []

  def watched(self, *args, **kwargs):
    take_up(self, *args, **kwargs)
    states.append(self.saved_memory())

  monkeypatch.setattr(Exchange, 'take_up', watched)
  added = resume('rule', write_runs.RULE)
  entries = [x['entry'] for x in of_kind(added, 'admitted') if x['island'] >= 0]
  assert entries == ['own_checkpoint'] * 2
  assert len(states) == 2
  for state in states:  # A new state would be zero.
    assert state and all(np.any(x) for x in state.values())


@pytest.mark.slow
@pytest.mark.untimed
def test_the_program_resumes_to_the_model_that_the_release_reached():
  before = read('program', 'provenance/data.json')['digest']
  command(*write_runs.PROGRAM, write_runs.LONGER)
  assert read('program', 'provenance/data.json')['digest'] == before
  np.testing.assert_allclose(
    write_runs.flat_params('program'), np.load('resumed_program.npy'), atol=1e-3
  )


@pytest.mark.slow
@pytest.mark.extended
def test_the_run_with_a_quarantine_resumes_without_new_outliers():
  shutil.copy('rule/token', 'outliers')  # Virtual time needs none.
  resume('outliers', write_runs.OUTLIERS, steps=88)
  assert read('outliers', 'summary.json')['refusals']['outlier'] == 3


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize('name', ['parallel', 'async'])
def test_the_other_presets_resume(name):
  resume(name, getattr(write_runs, name.upper()))


@pytest.mark.slow
@pytest.mark.extended
def test_the_bucket_resumes(bucket):
  resume(bucket, (*write_runs.BUCKET, f'--workdir={bucket}'))


@pytest.mark.slow
@pytest.mark.extended
def test_the_sites_resume():
  fifth_release_test.check_sites_resume()


@pytest.mark.extended
def test_the_sweep_keeps_its_runs_when_it_is_extended():
  fourth_release_test.check_sweep_is_extended(write_runs.SWEEP)
