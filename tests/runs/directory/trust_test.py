"""A run directory cannot choose which code is executed."""

import json
import shutil
import sys

import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.errors import UserError
from diloco_jax.host.extensions import loader
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import trust
from tests.own_tasks import kinds
from tests.own_tasks import table

pytestmark = pytest.mark.integration

MODULE, TASK = 'trusted_project', 'trusted_project:make'
SOURCE = 'from tests.own_tasks.kinds import Plain as make\n'


@pytest.fixture
def restart(monkeypatch, tmp_path):
  """Returns a function that imitates a new process of a user."""
  path = list(sys.path)

  def as_user(name):
    monkeypatch.setenv('XDG_STATE_HOME', str(tmp_path / name))
    monkeypatch.setattr(sys, 'path', list(path))
    for field, empty in (
      ('_trusted', set()),
      ('_folders', []),
      ('_appended', set()),
    ):
      monkeypatch.setattr(loader, field, empty)
    sys.modules.pop(MODULE, None)

  yield as_user
  sys.modules.pop(MODULE, None)


def _train(folder, steps=4):
  config = table.config_of(kinds.Plain, 'islands')
  config.task, config.steps, config.sync.guards = TASK, steps, True
  diloco_jax.run(diloco_jax.make_task(config), config, 'one_program', folder)


@pytest.fixture
def project(restart, tmp_path):
  restart('author')
  folder = tmp_path / 'project'
  folder.mkdir()
  (folder / f'{MODULE}.py').write_text(SOURCE)
  loader.add_folder(folder)
  _train(folder / 'run')
  return folder


def _with_payload(project, copy):
  """Returns a copy of the run that points to a module of its own."""
  shutil.copytree(project / 'run', copy)
  run_dir = RunDir(copy)
  run_dir.own_modules.mkdir(parents=True)
  (run_dir.own_modules / f'{MODULE}.py').write_text(
    'raise SystemExit("executed")'
  )
  folders = [{'path': str(project), 'relative': str(run_dir.own_modules)}]
  run_dir.code.write_text(json.dumps({'folders': folders}))
  return copy


def test_its_author_loads_a_run_a_copy_and_a_moved_project(
  project, restart, tmp_path
):
  shutil.copytree(project / 'run', tmp_path / 'copy')
  for folder in project / 'run', tmp_path / 'copy':
    restart('author')
    assert 'w' in diloco_jax.load(folder).params
  restart('author')
  assert (
    'w' in diloco_jax.load(project.rename(tmp_path / 'moved') / 'run').params
  )


def test_its_author_loads_a_run_without_recorded_folders(project, restart):
  RunDir(project / 'run').code.unlink()  # A bucket does not have it.
  restart('author')
  sys.path.append(str(project))
  assert 'w' in diloco_jax.load(project / 'run').params


@pytest.mark.parametrize('verb', ['evaluate', 'sample', 'export'])
def test_another_user_is_told_to_name_the_code(verb, project, restart, capsys):
  restart('reader')
  more = {'sample': ['--prompt=a'], 'export': [f'--out={project}/out']}.get(
    verb, []
  )
  assert main.main(['', verb, f'--workdir={project}/run', *more]) == 2
  assert f'--config.task={TASK}' in capsys.readouterr().err
  assert MODULE not in sys.modules


@pytest.mark.parametrize('by_command', [False, True])
def test_naming_the_code_once_is_enough(
  by_command, project, restart, monkeypatch, tmp_path
):
  copy = _with_payload(project, tmp_path / 'download')
  restart('reader')
  with pytest.raises(UserError, match=f"task='{TASK}'"):
    diloco_jax.load(copy)
  monkeypatch.chdir(project)
  if by_command:
    assert (
      main.main(['', 'evaluate', f'--workdir={copy}', f'--config.task={TASK}'])
      == 0
    )
  else:
    diloco_jax.load(copy, TASK)
  monkeypatch.chdir(tmp_path)
  restart('reader')
  assert 'w' in diloco_jax.load(copy).params


def test_a_tampered_copy_of_an_own_run_supplies_no_module(
  project, restart, tmp_path
):
  copy = _with_payload(project, tmp_path / 'download')
  shutil.rmtree(project)
  restart('author')
  with pytest.raises(UserError, match='no module'):
    diloco_jax.load(copy)


def test_a_resume_uses_only_its_own_programs_and_deletes_none(
  project, tmp_path
):
  copy = _with_payload(project, tmp_path / 'download')
  for folder, is_own in (project / 'run', True), (copy, False):
    program = RunDir(folder).own_cache / 'program'
    program.parent.mkdir(parents=True)
    program.touch()
    _train(folder, steps=8)
    assert program.exists()
    assert (program.parent == RunDir(folder).own_cache) == is_own
    assert trust.is_own(folder) and not RunDir(folder).own_modules.exists()


@pytest.mark.parametrize('setting', ['branch_from', 'init_from'])
def test_continuing_a_run_imports_nothing_of_it(
  setting, project, restart, tmp_path
):
  copy = _with_payload(project, tmp_path / 'download')
  restart('reader')
  loader.add_folder(project)
  words = [
    '--config=tiny',
    f'--workdir={tmp_path}/new',
    f'--config.{setting}={copy}',
  ]
  assert main.main(['', 'train', *words]) == 2
  assert MODULE not in sys.modules
