"""`diloco_jax.run` resumes from its `workdir`."""

import json
import shutil
import signal
import threading
from unittest import mock

import optax
import pytest

import diloco_jax
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import prepare
from tests.runs.assembly.user_objects_test import Ramp
from tests.runs.assembly.user_objects_test import WithOptimizer
from tests.runs.assembly.user_objects_test import make_config

pytestmark = pytest.mark.integration

# The nth merge has an outer learning rate of n, and a pseudo-gradient of -4.
RISING = optax.sgd(lambda count: count + 1.0)


def train(folder, steps, runtime='threads', outer=RISING, **arguments):
  config = make_config(steps=steps, **arguments.pop('settings', {}))
  return diloco_jax.run(
    arguments.pop('task', WithOptimizer()), config, runtime, folder,
    outer_optimizer=outer, **arguments,
  )  # fmt: skip


def contents(folder):
  return {x: x.read_bytes() for x in folder.rglob('*') if x.is_file()}


@pytest.fixture(scope='module')
def original(tmp_path_factory):
  folder = tmp_path_factory.mktemp('original')
  train(folder, 8)
  return folder


@pytest.fixture
def folder(original, tmp_path):
  return shutil.copytree(original, tmp_path / 'run')


def test_more_steps_continue_the_model_and_the_outer_schedule(folder, capsys):
  result = train(folder, 16)
  assert result.params['w'].tolist() == [4 * (1 + 2 + 3 + 4)] * 2
  assert [x['kind'] for x in result.tape].count('merge') == 4
  printed = capsys.readouterr().out
  assert 'resuming the run' in printed
  assert printed.count('compiling for') == 1
  assert printed.count('joining the run') == 1


def test_an_interrupted_run_is_reported_and_resumed(folder):
  def interrupt(run):
    assert run.wait_for_step(12)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

  RunDir(folder).report.unlink()
  handler = signal.signal(signal.SIGINT, signal.default_int_handler)
  try:
    with pytest.raises(KeyboardInterrupt):
      train(folder, 10**6, during=interrupt)
  finally:
    signal.signal(signal.SIGINT, handler)
  summary = json.loads(RunDir(folder).summary.read_text())
  assert summary['status'] == 'interrupted'
  assert RunDir(folder).report.exists()
  before = diloco_jax.load(folder, Ramp()).params['w'][0]
  result = train(folder, 4 * (summary['merges'] + 3))
  assert result.summary['status'] == 'ok'
  # The interrupt may have cost the period that was being trained.
  assert result.summary['merges'] >= summary['merges'] + 2
  assert result.params['w'][0] >= before + 4 * (summary['merges'] + 1)


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ({'runtime': 'virtual'}, 'cannot be resumed in virtual time'),
    ({'task': Ramp()}, 'a run of the task WithOptimizer'),
    ({'outer': optax.adam(1.0)}, 'another configuration: outer.rule'),
    ({'outer': None}, 'another configuration: outer.rule'),
  ],
)
def test_a_refusal_changes_nothing(folder, arguments, message):
  before = contents(folder)
  with pytest.raises(UserError, match=message):
    train(folder, 16, **arguments)
  assert contents(folder) == before


@pytest.mark.parametrize('runtime', ['threads', 'virtual'])
def test_a_run_without_a_token_resumes(runtime, tmp_path):
  """Version 0.1.0 wrote none in either runtime."""
  with mock.patch.object(prepare, '_write_token'):
    train(tmp_path, 4, runtime, optax.sgd(1.0))
  result = train(tmp_path, 12, outer=optax.sgd(1.0))
  # An island without a checkpoint may step on until it hears of the end.
  assert 12 <= result.params['w'][0] <= 16
  assert 'recovered' in [x['kind'] for x in result.tape]
