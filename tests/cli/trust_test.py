"""Each command imports only the code that its own user names."""

import contextlib
import dataclasses
import importlib
import pathlib
import shlex
import shutil
import signal
import sys
import threading
from unittest import mock

from absl import flags
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.cli import parser
from diloco_jax.config import user_code
from diloco_jax.config.builtin import tiny
from diloco_jax.errors import UserError
from diloco_jax.host.clock import RealClock
from diloco_jax.host.extensions import loader
from diloco_jax.island.multihost import group
from diloco_jax.launch import ray_manifest
from diloco_jax.launch import tpu_vm
from diloco_jax.roles.syncer import Syncer
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import code
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import prepare
from diloco_jax.runtimes.processes import join
from diloco_jax.status import serving as status
from diloco_jax.transport import grpc

pytestmark = pytest.mark.integration

MARKED = """
import pathlib

import jax
import optax

from diloco_jax import algorithm
from diloco_jax.tasks.language_model import LanguageModelTask
from marked_parts.codec import Half

pathlib.Path(__file__).with_name('imported').touch()

def task(config):
  return LanguageModelTask(config.model, config.data, config.seed)

def sgd(options):
  return optax.sgd(0.1)

def rule(config):
  return algorithm.island_rules.rebase()

class Callback:
  def __init__(self, config):
    pass

  def on_evaluation(self, step, params, state):
    return {'one': 1}

def everything(path, island, islands):
  return True

def first(deltas, weights):
  return deltas[0]

def scalar(deltas, weights):
  return weights[0]
"""
CODEC = """
class Half:
  def encode(self, x):
    return (x.astype('float16'),)

  def decode(self, arrays, shape):
    return arrays[0].astype('float32')
"""
PATHS = {
  'task': 'marked:task',
  'inner.optimizer': 'marked:sgd',
  'outer.rule': 'marked:sgd',
  'sync.merge': 'marked:first',
  'sync.upload': 'marked:Half',
  'sync.download': 'marked:Half',
  'sync.island_rule': 'marked:rule',
  'sync.upload_filter': 'marked:everything',
  'metrics.callback': 'marked:Callback',
}
CONFIG = f"""
from diloco_jax.config.builtin import tiny

def get_config(steps='2'):
  config = tiny.get_config()
  config.islands, config.steps = 1, int(steps)
  config.metrics.tape_payloads = True
  config.update_from_flattened_dict({PATHS})
  return config
"""
ISLAND_FLAGS = user_code.flags(
  {x: PATHS[x] for x in user_code.ISLAND_SETTINGS if x != 'method'}
)
TPU_VM = ('--project=p', '--zone=z', '--slices=1', '--dry_run')


@contextlib.contextmanager
def new_process(project):
  """Inside, nothing is trusted and nothing of the project is imported."""
  (project / 'imported').unlink(missing_ok=True)
  importlib.invalidate_caches()
  # Configs that other tests have loaded left their folders on the path.
  path = [x for x in sys.path if x and x not in loader._appended]
  try:
    with (
      mock.patch.multiple(loader, _trusted=set(), _folders=[], _appended=set()),
      mock.patch.object(sys, 'path', path),
      mock.patch.object(signal, 'signal'),
    ):
      yield
  finally:
    for name in ('marked', 'marked_parts', 'marked_parts.codec'):
      sys.modules.pop(name, None)


def write_project(folder):
  (folder / 'marked_parts').mkdir(parents=True)
  (folder / 'marked_parts' / 'codec.py').write_text(CODEC)
  (folder / 'marked.py').write_text(MARKED)
  (folder / 'unused.py').write_text('')
  (folder / 'experiment.py').write_text(CONFIG)
  return folder


def resolved(project):
  return config_lib.resolve(parser.load(str(project / 'experiment.py'))[0])


@contextlib.contextmanager
def serving(project, workdir):
  """Yields the address and token file of a syncer, and its thread."""
  with new_process(project):
    prepared = prepare.prepare(resolved(project), workdir, has_islands=False)
    run, task = prepared.run, prepared.task
    token = discovery.read_token(workdir / 'token')
    endpoint = grpc.serve('127.0.0.1:0', token)
    syncer = Syncer(
      assembly.layout(run, assembly.param_shapes(task, run.seed)),
      task,
      workdir=workdir,
      endpoint=endpoint,
      clock=RealClock(discovery.started_wall_s(workdir)),
      run_id=checkpoints.run_id(token),
    )
  thread = threading.Thread(target=syncer.run)
  thread.start()
  try:
    yield endpoint.address, workdir / 'token', thread
  finally:
    syncer.stop('interrupted')
    thread.join()
    prepared.lock.release()


def command(*words):
  return main.main(['', *words])


def joining(verb, syncer, *words):
  address, token, _ = syncer
  return command(verb, f'--syncer={address}', f'--token_file={token}', *words)


@pytest.fixture(scope='module')
def project(tmp_path_factory):
  return write_project(tmp_path_factory.mktemp('project'))


@pytest.fixture(scope='module')
def waiting(project):
  with serving(project, project / 'waiting') as syncer:
    yield syncer


@pytest.fixture(scope='module')
def finished(project):
  """A run whose island was started by hand, with the flags."""
  workdir = project / 'finished'
  with serving(project, workdir) as syncer:
    with new_process(project), contextlib.chdir(project):
      words = (f'--workdir={workdir}', '--index=0', *ISLAND_FLAGS)
      assert joining('island', syncer, *words) == 0
    syncer[2].join()
  return workdir


@pytest.fixture
def imported(project):
  """Starts afresh in the project; the result tells if its module has run."""
  with new_process(project), contextlib.chdir(project):
    yield (project / 'imported').exists


@pytest.fixture
def importable(imported, project):
  sys.path.append(str(project))
  return imported


@pytest.mark.parametrize('verb', ['island', 'evaluator'])
@pytest.mark.parametrize('count', [0, 2])
def test_missing_flags_are_named(waiting, importable, capsys, verb, count):
  assert joining(verb, waiting, *ISLAND_FLAGS[:count]) == 2
  (line,) = capsys.readouterr().err.splitlines()
  assert line.endswith(f'pass {" ".join(ISLAND_FLAGS[count:])}')
  assert not importable()


def test_a_local_setting_grants_no_trust(waiting, importable, capsys):
  words = (*ISLAND_FLAGS[1:], '--config.data.path=marked:task')
  assert joining('island', waiting, *words) == 2
  assert 'pass --config.task=marked:task' in capsys.readouterr().err
  assert not importable()


def test_another_value_is_one_error(waiting, importable, capsys):
  words = (*ISLAND_FLAGS[1:], '--config.task=marked:sgd')
  assert joining('island', waiting, *words) == 2
  (line,) = capsys.readouterr().err.splitlines()
  assert 'got marked:sgd; expected marked:task, as the run has it' in line
  assert not importable()


def test_a_missing_module_names_the_folder(waiting, imported, tmp_path, capsys):
  with contextlib.chdir(tmp_path):
    assert joining('island', waiting, *ISLAND_FLAGS) == 2
  assert f'a module in {tmp_path.resolve()}' in capsys.readouterr().err
  assert not imported()


def test_an_evaluator_imports_what_it_names(waiting, imported):
  with mock.patch.object(join.evaluator_role, 'open_evaluation') as opened:
    assert joining('evaluator', waiting, *ISLAND_FLAGS) == 0
  opened.return_value.finish.assert_called_once()
  assert imported()


def test_a_follower_imports_after_meeting_its_peers(waiting, imported):
  def gather(*_):
    assert not imported()
    return mock.Mock(spec=group.Link)

  with (
    mock.patch.object(join.multihost, 'gather', side_effect=gather) as met,
    mock.patch.object(join.island_role, 'follow') as follow,
  ):
    assert joining('island', waiting, '--rank=1') == 2
    met.assert_not_called()
    assert joining('island', waiting, '--rank=1', *ISLAND_FLAGS) == 0
  follow.assert_called_once()
  assert imported()


def test_connect_needs_only_the_codecs_and_the_rule(project, tmp_path):
  run = config_lib.resolve(tiny.get_config())
  params = assembly.start_params(assembly.make_task(run), run.seed)
  codecs = {
    x: PATHS[x] for x in (*user_code.MESSAGE_SETTINGS, 'sync.island_rule')
  }
  with (
    serving(project, tmp_path / 'run') as (address, token_file, _),
    new_process(project),
    contextlib.chdir(project),
  ):
    token = discovery.read_token(token_file)
    with pytest.raises(UserError) as caught:
      diloco_jax.connect(address, params, token=token)
    assert f'pass code={codecs}' in str(caught.value)
    assert not (project / 'imported').exists()
    diloco_jax.connect(address, params, token=token, code=codecs).close()
    assert (project / 'imported').exists()


def test_replay_imports_only_with_flags(finished, importable, capsys):
  assert command('replay', f'--workdir={finished}') == 2
  suggested = capsys.readouterr().err.rpartition(' pass ')[2].split()
  assert command('replay', f'--workdir={finished}', '--config.seed=1') == 2
  assert not importable()
  # It needs no inner optimizer, island rule or callback.
  assert len(suggested) == len(PATHS) - 3
  assert command('replay', f'--workdir={finished}', *suggested) == 0
  assert 'merges done again' in capsys.readouterr().out


def test_replay_ignores_the_recorded_folders(finished, imported, tmp_path):
  with contextlib.chdir(tmp_path):
    words = user_code.flags(PATHS)
    assert command('replay', f'--workdir={finished}', *words) == 2
  assert not imported()


def test_reading_a_run_imports_nothing(finished, importable, tmp_path):
  copy = tmp_path / 'copy'
  shutil.copytree(finished, copy, ignore=shutil.ignore_patterns('payloads'))
  assert command('replay', f'--workdir={copy}') == 0
  assert command('report', f'--workdir={copy}') == 0
  assert (copy / 'report.html').is_file()
  page = f'--out={tmp_path}/comparison.html'
  assert command('compare', str(finished), str(copy), page) == 0
  with mock.patch.object(status, 'time', wraps=status.time) as clock:
    clock.sleep.side_effect = KeyboardInterrupt
    assert command('status', f'--workdir={copy}') == main.INTERRUPTED
  config = tiny.get_config()
  config.init_from = str(finished)
  run = config_lib.resolve(config)
  prepared = prepare.prepare(run, tmp_path / 'next')
  prepared.lock.release()
  assert assembly.initial_params(prepared.run, prepared.task)
  assert not importable()


def test_plan_uses_and_checks_all_of_the_code(imported, capsys):
  assert command('plan', '--config=experiment.py') == 0
  assert 'the syncer' in capsys.readouterr().out
  wrong = '--config.sync.merge=marked:scalar'
  assert command('plan', '--config=experiment.py', wrong) == 2
  assert 'sync.merge=marked:scalar' in capsys.readouterr().err
  assert imported()


def test_tpu_vms_get_the_modules_and_flags(imported, project, capsys):
  del imported
  override = '--config.task=marked_parts.codec:Half.decode'
  assert tpu_vm.main(['--config=experiment.py', override, *TPU_VM]) == 2
  assert 'expected a function of (config)' in capsys.readouterr().err
  assert tpu_vm.main(['--config=experiment.py:4', *TPU_VM]) == 0
  lines = capsys.readouterr().out.splitlines()
  staged = 'dist/diloco/files'
  (stage,) = [x for x in lines if 'cp -RL' in x]
  assert f'{project}/marked.py {project}/marked_parts {staged} ' in stage
  assert stage.endswith(f' experiment.py {staged}/config.py')
  modules = f'{staged}/marked.py {staged}/marked_parts'
  to_syncer, to_slice = [x for x in lines if ' scp ' in x and modules in x]
  assert f'{staged}/config.py diloco-syncer: ' in to_syncer
  assert ' diloco-0: ' in to_slice
  assert any('syncer --config=config.py:4 ' in x for x in lines)
  (island,) = [shlex.split(x)[6] for x in lines if 'diloco_jax island' in x]
  words = shlex.split(island.partition('diloco_jax island')[2].split(';;')[0])
  callback = '--config.metrics.callback=marked:Callback'
  assert words[4:-1] == [*ISLAND_FLAGS, callback]
  parser.parse(['', 'island', *words], flags.FlagValues())


def test_a_module_may_not_replace_the_remote_config(tmp_path, capsys):
  project = write_project(tmp_path)
  (project / 'config.py').write_text('')
  (project / 'experiment.py').write_text(f'import config\n{CONFIG}')
  with new_process(project):
    assert tpu_vm.main([f'--config={project}/experiment.py', *TPU_VM]) == 2
  del sys.modules['config']
  assert 'config.py: got a name that the launcher' in capsys.readouterr().err


def test_a_ray_job_keeps_its_config_one_word():
  options = ray_manifest.parse(['--image=i', '--config=/runs/a b/c.py'])
  entrypoint = ray_manifest.manifest(options)['spec']['entrypoint']
  assert '--config=/runs/a b/c.py' in shlex.split(entrypoint)


def test_a_ray_node_without_the_project_uses_the_copy(tmp_path):
  project, workdir = write_project(tmp_path / 'project'), tmp_path / 'run'
  workdir.mkdir()
  with new_process(project):
    run = resolved(project)
    launch = dataclasses.replace(run.launch, runtime='ray', ray_address='auto')
    run = dataclasses.replace(run, launch=launch)
    user_code.load(PATHS)
    code.record(run, workdir)

  def folder_of_the_module():
    with new_process(project):
      code.allow_all(run, workdir)
      user_code.load(PATHS)
      return pathlib.Path(sys.modules['marked'].__file__).parent

  assert folder_of_the_module() == project
  shutil.rmtree(project)
  assert folder_of_the_module() == RunDir(workdir).own_modules
  assert not (RunDir(workdir).own_modules / 'unused.py').exists()
