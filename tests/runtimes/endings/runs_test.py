"""Every way of starting a run ends in the same way, and leaves nothing behind."""

import contextlib
import json
import os
import pathlib
import resource
import signal
import sys
import threading

import pytest

import diloco_jax
from diloco_jax import launch
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from tests import releases
from tests.own_tasks import kinds
from tests.own_tasks import table
from tests.runtimes.endings.probe import nothing_left

pytestmark = [
  pytest.mark.integration,
  pytest.mark.skipif(sys.platform != 'linux', reason='It reads /proc.'),
]


def _fill_the_disk():
  """No file of this process can grow for a while."""
  limits = resource.getrlimit(resource.RLIMIT_FSIZE)
  resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
  free = threading.Timer(
    1.0, resource.setrlimit, (resource.RLIMIT_FSIZE, limits)
  )
  free.start()


_EVENTS = {
  'sigterm': lambda: os.kill(int(os.environ['TEST_CALLER']), signal.SIGTERM),
  'full_disk': _fill_the_disk,
}


class Task(kinds.Plain):
  """The files in the folder TEST_EVENTS say what happens at its seventh batch."""

  def batch(self, shard, number):
    events = pathlib.Path(os.environ['TEST_EVENTS'])
    for path in events.iterdir() if number >= 6 else ():
      if path.name == 'error':  # Processes would go on without one island.
        raise ZeroDivisionError('in the task')
      if shard == 0:
        path.unlink()
        _EVENTS[path.name]()
    return super().batch(shard, number)


class _Trial:
  """Starts one run in one way, and gives every way the same outcomes."""

  def __init__(self, way, runtime, folder):
    self.way, self.runtime = way, runtime
    self._workdir, self._events = folder / 'run', folder / 'events'
    self._events.mkdir()

  @property
  def folder(self):
    if self.way == 'sweep':
      return next((self._workdir / 'runs').iterdir())
    return self._workdir

  def start(self, event='', **settings):
    """Returns the exit code that the command line would have."""
    config = table.config_of(Task, 'islands')
    config.update_from_flattened_dict({
      'task': f'{__name__}:Task', 'launch.runtime': self.runtime,
      'sync.guards': True, 'metrics.status_port': 0, **settings,
    })  # fmt: skip
    if self.runtime == 'processes':
      config.launch.restart.tries_max = 1
    for path in self._events.iterdir():
      path.unlink()
    if event:
      (self._events / event).touch()
    try:
      if self.way == 'train':
        return launch.train(diloco_jax.config.resolve(config), self._workdir)
      if self.way == 'run':
        make = diloco_jax.make_task
        result = diloco_jax.run(make, config, self.runtime, self._workdir)
        stored = diloco_jax.load(self._workdir).params
        assert (result.params['w'] == stored['w']).all()
        return 0
      (row,) = diloco_jax.sweep(config, self._workdir, baseline=False)
      return int(row['status'] != 'ok')
    except KeyboardInterrupt:
      return 130

  @property
  def summary(self):
    return json.loads(RunDir(self.folder).summary.read_text())

  def assert_is_right(self):
    assert self.summary['status'] == 'ok'
    assert RunDir(self.folder).report.exists()
    params = diloco_jax.load(self.folder).params
    table.assert_right(Task, 'islands', params, self.summary['eval_loss'])


def _bad_setting(trial, capsys):
  missing = {'outer.rule': 'tests.runtimes.endings.runs_test:missing'}
  with contextlib.suppress(UserError):
    assert trial.start(**missing) == 1 and trial.way == 'sweep'
  assert not list(trial._workdir.rglob('syncer.jsonl'))
  assert trial.start() == 0


def _sigterm(trial, capsys):
  slow = {'steps': 64}
  if trial.runtime in ('threads', 'processes'):
    slow['launch.step_floor_ms'] = 50.0
  assert trial.start('sigterm', **slow) == 130
  assert trial.summary['status'] == 'interrupted'
  assert trial.summary['inner_steps_total'] < 2 * 64
  assert trial.start(**slow) == 0
  assert trial.summary['status'] == 'ok'
  assert trial.summary['global_step'] >= 64


def _full_disk(trial, capsys):
  assert trial.start('full_disk') == 0
  trial.assert_is_right()


def _error_in_task(trial, capsys):
  try:
    code = trial.start('error')
    told = ''.join(capsys.readouterr())
  except Exception as error:
    code, told = 1, f'{error} {error.__cause__}'
  assert code == 1 and 'in the task' in told
  assert trial.summary['status'] == 'failed'


def _repeated_call(trial, capsys):
  assert trial.start() == 0
  has_page = 'status page: http' in capsys.readouterr().out
  assert has_page == (trial.way == 'train')
  trial.assert_is_right()
  before = trial.summary
  if trial.runtime == 'virtual' and trial.way != 'sweep':
    with pytest.raises(UserError, match='folder of a complete run'):
      trial.start()
  else:
    assert trial.start() == 0
  assert trial.summary == before


_IN_PROCESSES = [pytest.mark.slow, pytest.mark.extended]
_WAYS = [
  *(('run', x) for x in ('threads', 'virtual', 'one_program')),
  *(('train', x) for x in ('threads', 'virtual', 'one_program', 'processes')),
  *(('sweep', x) for x in ('virtual', 'one_program')),
]
_ENDINGS = _bad_setting, _sigterm, _full_disk, _error_in_task, _repeated_call


def _row(way, runtime, ending):
  marks = _IN_PROCESSES if runtime == 'processes' else ()
  return pytest.param(way, runtime, ending, marks=marks)


@pytest.mark.parametrize(
  ('way', 'runtime', 'ending'), [_row(*x, y) for x in _WAYS for y in _ENDINGS]
)
def test_an_ending(way, runtime, ending, tmp_path, monkeypatch, capsys):
  monkeypatch.setenv('PYTHONPATH', str(releases.ROOT))
  monkeypatch.setenv('TEST_CALLER', str(os.getpid()))
  monkeypatch.setenv('TEST_EVENTS', str(tmp_path / 'events'))
  with nothing_left():
    ending(_Trial(way, runtime, tmp_path), capsys)
