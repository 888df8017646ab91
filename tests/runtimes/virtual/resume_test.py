"""A run in virtual time resumes after an interrupt or a kill."""

import collections
import csv
import itertools
import json
import math
import os
import shutil
import signal
import subprocess
import time
from unittest import mock

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runs.identity import programs
from diloco_jax.runtimes.virtual import checkpoints
from diloco_jax.runtimes.virtual import contents
from diloco_jax.runtimes.virtual import supervision
from diloco_jax.runtimes.virtual import writing
from diloco_jax.simulation import replay
from tests.cli import train_test
from tests.runtimes.virtual import trial
from tests.telemetry import metrics_test

pytestmark = pytest.mark.integration

CHECKPOINTS = 'checkpoints/virtual'


@pytest.fixture(autouse=True)
def as_in_a_terminal():
  """A shell's background job ignores SIGINT."""
  before = signal.signal(signal.SIGINT, signal.default_int_handler)
  yield
  signal.signal(signal.SIGINT, before)


def interrupt(config, workdir, at, number=signal.SIGINT):
  with pytest.raises(KeyboardInterrupt):
    trial.run(
      config, workdir, lambda k: k == at and signal.raise_signal(number)
    )


def killed(config, folder, saves, kill):
  """Returns a run that saves at these batches, and its directory at a later one."""
  due, writers = [], []
  collect = checkpoints.Checkpoints._contents

  def on_save(self, *arguments):
    due.clear()
    writers.append(self._writer)
    return collect(self, *arguments)

  def on_batch(count):
    if count in saves:
      due.append(True)
    # An evaluation reads batches too, and a save waits for its end.
    if 0 < kill <= count and not due and not (folder / 'killed').exists():
      for writer in writers:
        writer.finish()
      shutil.copytree(folder / 'whole', folder / 'killed')

  with (
    mock.patch.object(
      checkpoints.Checkpoints, 'is_due', property(lambda _: due)
    ),
    mock.patch.object(checkpoints.Checkpoints, '_contents', on_save),
  ):
    return trial.run(config, folder / 'whole', on_batch), folder / 'killed'


def check_logs(result, workdir, resumes):
  """Each step is logged once, the totals are those of the rows, and the logs replay."""
  rows = [
    (name, x)
    for name, own in result.history.items()
    if name.startswith('island')
    for x in own
  ]
  steps = collections.Counter(
    (k, x['incarnation'], x['step']) for k, x in rows if x['steps']
  )
  assert max(steps.values()) == 1
  summary = result.summary
  assert summary['tokens_trained'] == pytest.approx(
    sum(x['row_tokens'] for _, x in rows), abs=1
  )
  for own in *result.history.values(), result.tape:
    assert [x['t_s'] for x in own] == sorted(x['t_s'] for x in own)
  assert (summary['status'], summary.get('resumes', 0)) == ('ok', resumes)
  assert not (workdir / 'checkpoints').exists()
  replay.replay(workdir, set())


def test_tensorboard_continues_its_curves(tmp_path):
  config = trial.config(
    steps=48,
    **{'metrics.tensorboard': True, 'sync.period': 16, 'sync.fragments': 1},
  )
  interrupt(config, tmp_path, at=90)
  history = trial.run(config, tmp_path).history
  for who, axis in ('island_0', 'step'), ('syncer', 'global_step'):
    steps = [x[axis] for x in history[who]]
    events = tmp_path / 'metrics' / 'tensorboard' / who
    assert metrics_test.shown_steps(events) == steps == sorted(steps)


def on_host(arrays):
  leaves = jax.tree.leaves(
    arrays._replace(anchors=[*map(dict, arrays.anchors)])
  )
  return [np.array(x) for x in leaves]


CASES = {
  'default': {'norm': 'learned'},
  'error feedback': {
    'sync.upload': 'int4',
    'sync.download': 'int8',
    'sync.error_feedback': True,
  },
  'island rule': {'method': 'sparseloco', 'sync.period': 8},
  'lock step': {'preset': 'diloco', 'sync.fragments': 1},
  'streaming': {'preset': 'streaming_diloco'},
  'one by one': {
    'preset': 'async_diloco',
    'sync.fragments': 1,
    'faults': [plan.Fault(2.0, plan.STRAGGLER, 2, 200.0, 2)],
  },
  'trace': {'trace': trial.TRACE, 'norm': 'learned', 'sync.reconnect_s': 0.1},
  'later crashes': {
    'faults': [x._replace(at=x.at + 20) for x in trial.CRASHES]
  },
  'faults under way': {
    'islands': 4,
    'checkpoint.every_s': 5.0,
    'faults': [
      plan.Fault(10.0, plan.CRASH_ISLAND, 0, 30.0),
      plan.Fault(12.0, plan.PAUSE, 1, 20.0),
      plan.Fault(5.0, plan.STRAGGLER, 2, 40.0, 2),
    ],
  },
}


@pytest.mark.parametrize('case', CASES)
def test_a_killed_run_ends_like_the_whole_one(case, tmp_path):
  config = trial.config(
    tmp_path, **CASES[case] | {'steps': 96, 'metrics.eval_every_steps': 16}
  )
  saved, restored = {}, {}
  arrays, island = checkpoints._islands, contents.Contents.island

  def note_saved(*arguments):
    for index, x in arrays(*arguments):
      saved[index] = on_host(x.arrays)
      yield index, x

  def note_restored(self, index, given):
    made = island(self, index, given)
    restored.setdefault(index, given and on_host(made.arrays()))
    return made

  with mock.patch.object(checkpoints, '_islands', note_saved):
    whole, workdir = killed(config, tmp_path, [65], 110)
  with mock.patch.object(contents.Contents, 'island', note_restored):
    resumed = trial.run(config, workdir)
  assert len(saved) >= 2
  np.testing.assert_equal({k: restored[k] for k in saved}, saved)
  check_logs(resumed, workdir, 1)
  found, expected = resumed.summary, whole.summary
  assert found['tokens_merged'] == pytest.approx(
    expected['tokens_merged'], rel=0.03
  )
  assert found['wall_s'] == pytest.approx(expected['wall_s'], abs=10)
  assert found['eval_loss'] < 1.5 * expected['eval_loss']  # Its noise is 20%.
  assert found['bytes_up'] == pytest.approx(expected['bytes_up'], rel=0.15)
  evaluated = [x['global_step'] for x in resumed.history['evaluator'][:-1]]
  assert min(np.diff(evaluated)) >= 16
  if 'faults' in CASES[case] or 'trace' in CASES[case]:
    # The same islands train at the same times.
    for name in filter(lambda x: x.startswith('island'), whole.history):
      ours, theirs = (
        np.array([y['t_s'] for y in x.history[name]]) for x in (resumed, whole)
      )
      end = min(found['wall_s'], expected['wall_s']) - 4
      gaps = np.abs(ours[ours < end, None] - theirs[None, theirs < end])
      assert max(gaps.min(0).max(), gaps.min(1).max()) < 4, name


def test_islands_continue_with_their_next_batch_and_lose_no_step(tmp_path):
  config = trial.config()
  first = trial.Task(
    config, lambda k: k == 72 and signal.raise_signal(signal.SIGTERM)
  )
  with pytest.raises(KeyboardInterrupt):
    diloco_jax.run(first, config, 'virtual', tmp_path)
  second = trial.Task(config)
  summary = diloco_jax.run(second, config, 'virtual', tmp_path).summary
  read = collections.Counter(first.read + second.read)
  for lane in range(3):
    own = sorted(k for x, k in read if x == lane)
    assert own == list(range(len(own)))
    # Each start checks the first one.
    assert {read[lane, k] for k in own[1:]} == {1}
  assert summary['tokens_lost'] == 0


def test_resumed_steps_keep_counting_after_a_further_resume(tmp_path):
  config = trial.config(steps=96, **{'sync.period': 32, 'sync.fragments': 1})
  for _ in range(2):
    interrupt(config, tmp_path / 'resumed', 80)
  whole = trial.run(config, tmp_path / 'whole').summary
  resumed = trial.run(config, tmp_path / 'resumed').summary
  assert resumed['inner_steps_total'] == whole['inner_steps_total']


def test_data_parallelism_resumes_exactly_after_an_error_in_the_data(tmp_path):
  config = trial.config(
    preset='data_parallel',
    islands=1,
    steps=120,
    **{'metrics.tensorboard': True},
  )

  def fail(count):
    if count == 70:
      raise OSError('the data server is down')

  with pytest.raises(Exception, match='data server'):
    trial.run(config, tmp_path, fail)
  interrupt(config, tmp_path, 10)
  resumed = trial.run(config, tmp_path)
  check_logs(resumed, tmp_path, 2)
  assert trial.distance(resumed.params, trial.run(config).params) == 0


@pytest.mark.parametrize('at', [9, 24])
def test_data_parallelism_stops_at_once_and_resumes_exactly(at, tmp_path):
  """Its next publication is its last step."""
  config = trial.config(preset='data_parallel', islands=1, steps=24)
  task = trial.Task(
    config, lambda k: k == at and signal.raise_signal(signal.SIGTERM)
  )
  with pytest.raises(KeyboardInterrupt):
    diloco_jax.run(task, config, 'virtual', tmp_path)
  assert len(task.read) <= at + 2
  resumed = trial.run(config, tmp_path)
  check_logs(resumed, tmp_path, 1)
  assert trial.distance(resumed.params, trial.run(config).params) == 0


def test_after_ctrl_c_data_parallelism_leaves_a_model(tmp_path):
  config = trial.config(preset='data_parallel', islands=1, steps=120)
  task = trial.Task(
    config, lambda k: k == 9 and signal.raise_signal(signal.SIGINT)
  )
  with pytest.raises(KeyboardInterrupt):
    diloco_jax.run(task, config, 'virtual', tmp_path)
  assert (tmp_path / 'model').exists()
  resumed = trial.run(config, tmp_path)
  assert trial.distance(resumed.params, trial.run(config).params) == 0


@pytest.mark.parametrize('steps', [24, 120])
def test_data_parallelism_without_a_workdir_first_publishes(
  steps, tmp_path, monkeypatch
):
  monkeypatch.setattr('tempfile.tempdir', str(tmp_path))
  interrupt(
    trial.config(preset='data_parallel', islands=1, steps=steps), None, 9
  )
  assert list(tmp_path.rglob('model'))


def interrupted_at_event(config, workdir, number, sent):
  """Counts events from step 50, and returns whether the run has that many."""
  on_react, events = supervision.Supervisor.on_react, itertools.count(1)

  def react(self, world, *arguments):
    if checkpoints.reached_step(world) >= 50 and next(events) == number:
      signal.raise_signal(sent)
    on_react(self, world, *arguments)

  with mock.patch.object(supervision.Supervisor, 'on_react', react):
    try:
      trial.run(config, workdir)
    except KeyboardInterrupt:
      return True
  return False


@pytest.mark.extended
@pytest.mark.parametrize('sent', [signal.SIGINT, signal.SIGTERM])
def test_no_moment_of_an_interrupt_loses_data_parallelism(tmp_path, sent):
  """It publishes its model after 50 steps, and at its end."""
  config = trial.config(preset='data_parallel', steps=52)
  expected = trial.run(config).params
  for number in itertools.count(1, 4):
    workdir = tmp_path / str(number)
    if not interrupted_at_event(config, workdir, number, sent):
      break
    has_finished = read_summary(workdir)['status'] == 'ok'
    repeated = trial.run(config, workdir)
    check_logs(repeated, workdir, int(not has_finished))
    assert trial.distance(repeated.params, expected) == 0, number


def read_summary(workdir):
  return json.loads((workdir / 'summary.json').read_text())


@pytest.mark.parametrize('preset', ['data_parallel', 'decoupled_diloco'])
def test_an_interrupt_during_the_export_keeps_the_run(preset, tmp_path, capsys):
  export = contents.Contents.export

  def interrupted(*arguments):
    signal.raise_signal(signal.SIGINT)
    return export(*arguments)

  with (
    mock.patch.object(contents.Contents, 'export', interrupted),
    pytest.raises(KeyboardInterrupt),
  ):
    trial.run(trial.config(preset=preset, steps=16), tmp_path)
  summary = read_summary(tmp_path)
  assert (summary['status'], summary['evaluated_step']) == ('ok', 16)
  with (
    mock.patch.object(programs, 'loss', return_value='edited'),
    pytest.raises(UserError, match=r'differs in .* the loss'),
  ):
    trial.run(trial.config(preset=preset, steps=16), tmp_path)
  assert (
    trial.run(trial.config(preset=preset, steps=16), tmp_path).summary
    == summary
  )
  assert f'branch_from={tmp_path}' in ''.join(capsys.readouterr())
  with pytest.raises(UserError, match='a complete run'):
    trial.run(trial.config(preset=preset, steps=16), tmp_path)


@pytest.mark.parametrize(
  ('every_s', 'later_s'),
  [(600.0, 1900), (300.0, 300), (60.0, 100), (0.0, math.inf)],
)
def test_only_a_slow_save_lengthens_the_interval(
  every_s, later_s, tmp_path, capsys
):
  config = trial.config(**{'checkpoint.wall_every_s': every_s})
  run = diloco_jax.config.resolve(config)
  planned = assembly.layout(run, assembly.param_shapes(trial.Task(run), 0))
  saving = checkpoints.Checkpoints(planned, tmp_path, writing.Writer())
  with mock.patch.object(checkpoints.time, 'monotonic', return_value=0.0):
    saving.begin()
    assert saving._due_at == (every_s or math.inf)
    saving._wait(100.0)
    assert saving._due_at == pytest.approx(later_s)
  is_told = 'checkpoint is due in' in capsys.readouterr().err
  assert is_told == (0 < every_s < later_s)


def test_machines_that_were_lost_before_a_resume_are_not_live(tmp_path):
  config = trial.config(
    tmp_path,
    trace='seconds,count\n0,4\n10,1\n',
    steps=36,
    **{'sync.reconnect_s': 10.0},
  )
  interrupt(config, tmp_path / 'run', 42)
  summary = trial.run(config, tmp_path / 'run').summary
  mean = 1 + 3 * 10 / summary['wall_s']
  assert summary['islands_live'] == pytest.approx(mean, rel=0.15)


def test_saving_changes_no_file(tmp_path):
  config = trial.config(
    tmp_path,
    trial.CRASHES,
    norm='learned',
    **{'launch.step_floor_ms': 150.0, 'steps': 280},
  )
  trial.run(config, tmp_path / 'plain')
  killed(config, tmp_path, range(1, 900, 110), 0)
  plain, saved = (
    trial.files(tmp_path / x, 'tape/*.jsonl', 'metrics/syncer.jsonl')
    for x in ('plain', 'whole')
  )
  assert saved == plain


def test_a_damaged_checkpoint_falls_back_across_sealed_logs(tmp_path, capsys):
  sealing = {'metrics.tape_segment_mb': 0.01, 'metrics.tape_replay_mb': 0.05}
  config = trial.config(**sealing, **{'checkpoint.keep_every': 16})
  whole, workdir = killed(config, tmp_path, [40, 100], 150)
  (chunk,) = (workdir / CHECKPOINTS / '2').glob('arrays/d/*')
  chunk.write_bytes(bytes(chunk.stat().st_size))
  resumed = trial.run(config, workdir)
  assert 'checkpoint 2 is skipped' in capsys.readouterr().err
  check_logs(resumed, workdir, 1)
  restart = next(x for x in resumed.tape if x['kind'] == 'resumed')
  assert restart['t_s'] < 20
  earlier = [x for x in whole.tape if x['t_s'] < restart['t_s']]
  assert resumed.tape[: len(earlier)] == earlier
  assert {'16', '32', '32-abandoned-1', '48'} <= {
    x.name for x in (workdir / 'milestones').iterdir()
  }


def test_a_run_without_a_checkpoint_starts_again(tmp_path, capsys):
  config = trial.config(steps=24)
  with mock.patch.object(
    shutil, 'disk_usage', return_value=mock.Mock(free=100, total=1e12)
  ):
    interrupt(config, tmp_path, 40)
  assert 'a checkpoint is skipped: it needs' in capsys.readouterr().err
  again, expected = trial.run(config, tmp_path), trial.run(config)
  assert again.tape == expected.tape
  check_logs(again, tmp_path, 0)


def test_other_settings_and_finished_runs_are_refused(tmp_path):
  config, workdir = (
    trial.config(tmp_path, trace=trial.TRACE, steps=24),
    tmp_path / 'run',
  )
  interrupt(config, workdir, 40)
  before = trial.files(workdir, 'tape/*.jsonl', 'metrics/*.jsonl')
  with pytest.raises(UserError, match=r'steps \(24 there, 48 here\)'):
    trial.run(trial.config(tmp_path, trace=trial.TRACE, steps=48), workdir)
  with pytest.raises(UserError, match='the fault plan'):
    trial.run(
      trial.config(tmp_path, trace=trial.TRACE.replace('85', '86'), steps=24),
      workdir,
    )
  assert trial.files(workdir, 'tape/*.jsonl', 'metrics/*.jsonl') == before
  config = trial.config(
    tmp_path, trace=trial.TRACE, steps=24, **{'checkpoint.wall_every_s': 60.0}
  )
  assert trial.run(config, workdir).summary['resumes'] == 1
  with pytest.raises(UserError, match='a complete run'):
    trial.run(config, workdir)


def test_threads_continue_from_the_model_of_an_interrupted_run(tmp_path):
  config = trial.config(
    preset='diloco', islands=2, steps=32, **{'sync.download': 'int8'}
  )
  interrupt(config, tmp_path, 40)
  config.launch.runtime = 'threads'
  result = diloco_jax.run(trial.Task(config), config, 'threads', tmp_path)
  (recovered,) = (x for x in result.tape if x['kind'] == 'recovered')
  assert (recovered['merges_lost'], result.summary['global_step']) == (0, 32)


def _interrupt_if_asked(count):
  if os.getenv('INTERRUPT_AT') == str(count):
    signal.raise_signal(signal.SIGINT)


def test_a_sweep_resumes_only_unchanged_runs(tmp_path, capsys):
  def sweep(workdir, seed=1):
    def make(config):
      task = trial.Task(config, _interrupt_if_asked)
      task.seed, task.data_version = seed, None
      return task

    config = trial.config(steps=32)
    config.task = 'language_model'
    diloco_jax.sweep(config, workdir, task=make, seeds=[0], baseline=False)
    with (workdir / 'results.csv').open() as file:
      return [int(x['resumes']) for x in csv.DictReader(file)]

  for name, seed, resumes in ('same', 1, [1]), ('edited', 2, [0]):
    with (
      pytest.raises(KeyboardInterrupt),
      mock.patch.dict(os.environ, INTERRUPT_AT='60'),
    ):
      sweep(tmp_path / name)
    assert sweep(tmp_path / name, seed=seed) == resumes
    is_told = 'the earlier run was moved' in capsys.readouterr().out
    assert is_told == (name == 'edited')


@pytest.mark.slow
@pytest.mark.untimed
def test_the_command_resumes_after_sigkill_and_sigterm(tmp_path):
  command = train_test.command(
    tmp_path, '--config.launch.runtime=virtual', '--config.steps=600',
    '--config.checkpoint.wall_every_s=0.5',
  )  # fmt: skip
  for number, code in (signal.SIGKILL, -9), (signal.SIGTERM, 130):
    before = set(tmp_path.glob(f'{CHECKPOINTS}/[0-9]'))
    with subprocess.Popen(command, cwd=train_test.ROOT) as process:
      while set(tmp_path.glob(f'{CHECKPOINTS}/[0-9]')) <= before:
        assert process.poll() is None
        time.sleep(0.02)
      process.send_signal(number)
    assert process.returncode in (code, 128 + number)
  subprocess.run(command, cwd=train_test.ROOT, check=True)
  summary = json.loads((tmp_path / 'summary.json').read_text())
  assert (summary['status'], summary['resumes']) == ('ok', 2)
