"""The branches, reference norms and token runs of commit fb0ec495 keep working."""

import pathlib
import shutil

import pytest

from diloco_jax.config import serialization
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import progress
from tests.compatibility import archives
from tests.compatibility import fifth_release_test
from tests.compatibility import fourth_release_test
from tests.compatibility.fb0ec495 import write_runs
from tests.compatibility.stored_run_test import check_resumed_log
from tests.compatibility.stored_run_test import decisions
from tests.compatibility.third_release_test import command
from tests.compatibility.third_release_test import read

pytestmark = pytest.mark.integration
IN_THREADS = (
  '--config.launch.runtime=threads',
  '--config.launch.step_floor_ms=50',
)


@pytest.fixture(autouse=True)
def copy(tmp_path, monkeypatch):
  monkeypatch.chdir(archives.unpack('fb0ec495', tmp_path))
  for name in 'config.py', 'corpus.txt':
    shutil.copy(archives.HERE / 'd643459' / name, tmp_path)


@pytest.mark.parametrize(
  'name', ['parent', 'branch', 'outage', 'token_ids', 'sites']
)
def test_it_loads_and_reports_the_same_totals(name):
  fourth_release_test.check_loads_and_reports(name)


def test_the_sweep_keeps_its_runs_when_it_is_extended():
  fourth_release_test.check_sweep_is_extended(write_runs.SWEEP)


def test_a_milestone_gives_a_new_branch_its_outer_state(capsys):
  words = [x for x in write_runs.BRANCH if x != '--workdir=branch']
  command(*words, '--workdir=new', '--config.launch.runtime=virtual')
  assert "the outer optimizer's state" not in capsys.readouterr().out
  assert pathlib.Path('new/branch/outer').exists()


def last_version(name):
  run = serialization.load(name)
  shapes = assembly.param_shapes(assembly.make_task(run), run.seed)
  settings = assembly.layout(run, shapes).settings
  memory = tape_reader.read_tape(settings, decisions(pathlib.Path(name)))
  return memory.history[0][-1]


@pytest.mark.slow
def test_a_resume_forgets_the_inflated_norm_of_a_lost_island():
  shutil.copy('parent/token', 'outage')  # Virtual time needs none.
  command(*write_runs.OUTAGE, *IN_THREADS, '--config.steps=64')
  assert not read('outage', 'summary.json')['refusals'].get('outlier')
  norms = [norm for norm, _ in last_version('outage').references.values()]
  assert max(norms) < 3 * min(norms)
  check_resumed_log('outage')


@pytest.mark.slow
def test_the_branch_resumes_with_its_own_schedule():
  source = serialization.load('branch').branch_from  # It no longer exists.
  command(
    *write_runs.BRANCH, f'--config.branch_from={source}', '--config.steps=32'
  )
  run = serialization.load('branch')
  # Today, a new branch would start from half of its parent's rate.
  assert run.branch.learning_rate > 0.01
  assert progress.learning_rate(run, 16, 0) == pytest.approx(0.01)
  check_resumed_log('branch')


def test_the_run_on_token_ids_resumes_with_the_same_tokens(capsys):
  before = read('token_ids', 'provenance/data.json')['digest']
  command(*write_runs.TOKEN_IDS, '--config.steps=32')
  assert read('token_ids', 'provenance/data.json')['digest'] == before
  assert 'has changed' not in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.extended
def test_the_sites_resume():
  fifth_release_test.check_sites_resume()
