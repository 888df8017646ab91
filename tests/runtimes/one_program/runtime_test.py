"""`launch.runtime=one_program` in one process."""

import itertools
import json
import pathlib
import shutil
import signal
import subprocess
import threading
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config import unused
from diloco_jax.errors import UserError
from diloco_jax.host import host_memory
from diloco_jax.host.fs import locations
from diloco_jax.runtimes.one_program import batches
from diloco_jax.runtimes.one_program import loop
from diloco_jax.runtimes.one_program import program
from diloco_jax.runtimes.one_program import records
from diloco_jax.storage import arrays
from diloco_jax.training import sharding
from diloco_jax.training import skipping
from tests import companions
from tests.data import object_store
from tests.models.pretrained import tiny_models

RUNTIME = '--config.launch.runtime=one_program'
integration = pytest.mark.integration


class Regression:
  """Each island has its own labels, and batches have unequal numbers of tokens."""

  corrupt = ()
  corrupt_lanes = (1,)

  def init(self, key):
    return {'w': jax.random.normal(key, (8, 8)), 'b': jnp.zeros(8)}, {
      'mean': jnp.zeros(8)
    }

  def loss(self, params, state, batch, key, train):
    errors = (batch['x'] @ params['w'] + params['b'][None] - batch['y']) ** 2
    state = {'mean': 0.9 * state['mean'] + 0.1 * batch['x'].mean(0)}
    return jnp.average(errors.mean(1), weights=batch['tokens']), (state, {})

  def batch_tokens(self, batch):
    return int(batch['tokens'].sum())

  def batch(self, lane, step):
    rng = np.random.default_rng([lane, step])
    x = rng.normal(size=(4, 8)).astype('f')
    return {'x': x, 'y': x + lane, 'tokens': rng.integers(1, 9, 4)}

  def batches(self, split, lease):
    if split == 'test':
      yield self.batch(0, 1000)
      return
    for step in itertools.count(lease.begin // 4):
      batch = self.batch(lease.lane, step)
      if lease.lane in self.corrupt_lanes and step in self.corrupt:
        batch['x'] *= np.nan
      yield batch


def configured(**settings):
  config = config_lib.default_config()
  config.update_from_flattened_dict({
    'islands': 3, 'steps': 14, 'data.batch': 4, 'sync.period': 4,
    'sync.fragments': 2, 'metrics.tensorboard': False, 'outer.momentum': 0.5,
    **{name.replace('__', '.'): x for name, x in settings.items()},
  })  # fmt: skip
  return config


def train(config, workdir=None, **arguments):
  task = Regression()
  return diloco_jax.run(task, config, 'one_program', workdir, **arguments)


def interrupt(config, workdir, step, **arguments):
  read = batches.Batches._read

  def signalling(self):
    if self._step == step:
      signal.raise_signal(signal.SIGTERM)
    return read(self)

  with (
    mock.patch.object(batches.Batches, '_read', signalling),
    pytest.raises(KeyboardInterrupt),
  ):
    train(config, workdir, **arguments)


def assert_close(one, other, atol=1e-5):
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=atol, rtol=0), one, other
  )


SCHEDULE_FREE = {'inner_optimizer': optax.contrib.schedule_free_adamw(0.05)}
FAST = {'inner__warmup_steps': 2, 'inner__lr': 0.05}


@integration
@pytest.mark.parametrize(
  ('settings', 'objects'),
  [
    (
      FAST
      | {
        'inner__accumulate': 2,
        'sync__download': 'int4',
        'sync__upload': 'int4',
      },
      {},
    ),
    (FAST | {'preset': 'streaming_diloco', 'inner__optimizer': 'muon'}, {}),
    (FAST | {'sync__merge': 'isotropic', 'sync__download': 'bf16'}, {}),
    ({}, SCHEDULE_FREE),
    ({'inner__relative_state': False}, SCHEDULE_FREE),
  ],
)
def test_it_trains_and_logs_what_virtual_time_does(settings, objects, capsys):
  config = configured(**{'preset': 'diloco', 'sync__guards': False} | settings)
  params = {'w': np.eye(8, dtype='f') / 2, 'b': np.zeros(8, 'f')}
  expected = diloco_jax.run(
    Regression(), config, 'virtual', params=params, **objects
  )
  assert ('drift correction' in ''.join(capsys.readouterr())) == (not settings)
  got = train(config, params=params, **objects)
  assert ('drift correction' in ''.join(capsys.readouterr())) == (not settings)
  assert_close(got.params, expected.params)
  for key in (
    'eval_loss',
    'merges',
    'tokens_trained',
    'tokens_merged',
    'effective_h',
  ):
    assert got.summary[key] == pytest.approx(expected.summary[key], 1e-5), key
  for key in 'pseudo_gradient_norm', 'pseudo_gradient_cosine':
    last, wanted = (x.history['syncer'][-1][key] for x in (got, expected))
    assert last == pytest.approx(wanted, abs=1e-4), key


@integration
def test_it_saves_on_sigterm_and_passes_over_a_damaged_checkpoint(
  tmp_path, capsys
):
  config = configured(
    checkpoint__every_s=0,
    checkpoint__keep_every=10,
    metrics__eval_every_steps=3,
    sync__download='int8',
  )
  noisy = {
    'inner_optimizer': optax.noisy_sgd(0.05, key=0)
  }  # Its state has a key.
  whole = train(config, **noisy)
  assert [x['global_step'] for x in whole.history['evaluator']] == [
    3,
    6,
    9,
    12,
    14,
  ]
  for step in 5, 10:
    interrupt(config, tmp_path, step, **noisy)
  stopped = diloco_jax.load(tmp_path, Regression()).params
  assert_close(
    diloco_jax.load(tmp_path, Regression(), step=10).params, stopped, 0
  )
  for chunk in tmp_path.glob('checkpoints/program/10/arrays/*/0.0.0'):
    chunk.write_bytes(bytes(chunk.stat().st_size))
  resumed = train(config, tmp_path, **noisy)
  assert '10 is passed over' in ''.join(capsys.readouterr())
  assert resumed.summary['params_digest'] == whole.summary['params_digest']
  assert resumed.summary['inner_steps_total'] == 3 * (14 + 5)
  assert diloco_jax.load(tmp_path, Regression()).state['mean'].any()
  assert train(config, tmp_path, **noisy).summary == resumed.summary


@integration
def test_a_resume_keeps_what_was_trained_or_is_refused(tmp_path, capsys):
  first = train(configured(), tmp_path)
  for name, value in {'islands': 2, 'data.batch': 8}.items():
    with pytest.raises(UserError, match=name):
      train(configured(**{name: value}), tmp_path)
  with pytest.raises(UserError, match=r'launch\.runtime'):
    diloco_jax.run(Regression(), configured(steps=20), 'threads', tmp_path)
  shutil.rmtree(tmp_path / 'checkpoints')
  longer = train(configured(steps=16, inner__lr=1e-9), tmp_path)
  assert 'from its model of step 14' in ''.join(capsys.readouterr())
  assert_close(longer.params, first.params)
  for folder in 'checkpoints', 'model':
    shutil.rmtree(tmp_path / folder)
  with pytest.raises(UserError, match='intact checkpoint or model'):
    train(configured(steps=18), tmp_path)


@integration
def test_a_kill_loses_no_record_of_the_saved_steps(tmp_path, monkeypatch):
  whole, killed = tmp_path / 'whole', tmp_path / 'killed'
  config = configured(checkpoint__every_s=1e-9, checkpoint__time_share=1.0)
  saved = records.Records.saved

  def copying(self, position, state):
    saved(self, position, state)
    if position.step == 3:
      shutil.copytree(whole, killed)

  monkeypatch.setattr(host_memory, 'available_bytes', lambda: 0)
  with mock.patch.object(records.Records, 'saved', copying):
    train(config, whole)
  summary = train(config, killed).summary
  assert summary['tokens_trained'] >= summary['tokens_merged']


@integration
def test_bad_batches_are_skipped_and_a_failed_run_loads(
  tmp_path, capsys, monkeypatch
):
  # Without memory for a copy, no step passes while a checkpoint is written.
  monkeypatch.setattr(host_memory, 'available_bytes', lambda: 0)
  task = Regression()
  task.corrupt = [5]
  summary = diloco_jax.run(task, configured(), 'one_program').summary
  assert summary['steps_skipped'] == 1
  assert summary['tokens_trained'] - summary[
    'tokens_merged'
  ] == task.batch_tokens(task.batch(1, 5))
  task.corrupt = range(2, 14)
  task.corrupt_lanes = range(3)
  with pytest.raises(skipping.DivergedError, match='island 0, step 12'):
    diloco_jax.run(
      task, configured(checkpoint__every_s=1e-9), 'one_program', tmp_path
    )
  assert np.isfinite(diloco_jax.load(tmp_path, task).params['w']).all()
  assert 'is from step 11' in ''.join(capsys.readouterr())


@integration
def test_another_machine_resumes_from_a_bucket(tmp_path, monkeypatch):
  with object_store.serve('gs') as emulator:
    url = f'{emulator.url}/run'
    monkeypatch.setenv(locations.STAGING_VARIABLE, str(tmp_path / 'first'))
    interrupt(configured(), url, 5)
    monkeypatch.setenv(locations.STAGING_VARIABLE, str(tmp_path / 'second'))
    assert train(configured(), url).summary['inner_steps_total'] == 3 * 14
    assert_close(
      diloco_jax.load(url, Regression()).params, train(configured()).params, 0
    )


@pytest.mark.parametrize(
  'setting',
  [
    'sync.round_members=each',
    'sync.token_budget=9',
    'launch.unequal=1.launch.speed=0.5',
  ],
)
def test_another_method_is_refused_before_anything_is_written(
  setting, tmp_path, capsys
):
  words = (
    '--config=async_diloco',
    RUNTIME,
    f'--config.{setting}',
    f'--workdir={tmp_path}',
  )
  assert main.main(['', 'train', *words]) == 2
  assert 'with launch.runtime=one_program' in capsys.readouterr().err
  assert not any(tmp_path.iterdir())


def test_settings_without_effect_are_named_and_cannot_be_swept(tmp_path):
  config = configured(
    launch__runtime='one_program', sync__quorum=2, launch__latency_ms=9
  )
  assert unused.warnings(config_lib.resolve(config)) == [
    'sync.quorum, launch.latency_ms have no effect with launch.runtime=one_program.'
  ]
  with pytest.raises(UserError, match=r'sync\.quorum in the arm'):
    diloco_jax.sweep(config, tmp_path, grid={'sync.quorum': [1, 2]})


@integration
def test_a_sweep_has_a_baseline_with_equal_tokens(tmp_path, capsys):
  config = configured(launch__runtime='one_program')
  task = Regression()
  task.batch_tokens = lambda batch: len(batch['x'])
  rows = diloco_jax.sweep(config, tmp_path, grid={'outer.lr': [0.7]}, task=task)
  assert [(x['status'], x['tokens_trained']) for x in rows] == [('ok', 168)] * 2
  assert 'The clock is real' in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.untimed
def test_every_subcommand_reads_a_lora_run(tmp_path, monkeypatch, capsys):
  monkeypatch.chdir(tmp_path)
  for name in 'ab':
    (tmp_path / name).write_text(
      ''.join(f'{name} boat {k}\n' for k in range(4000))
    )
  config = tiny_models.config(
    tiny_models.write(tmp_path / 'base'), lora__rank=2, data__path='a',
    launch__runtime='one_program', metrics__final_eval_tokens=64,
  )  # fmt: skip
  assert diloco_jax.launch.train(config_lib.resolve(config), 'run') == 0
  loss = json.loads((tmp_path / 'run/summary.json').read_text())['eval_loss']
  for words in (
    'report',
    'evaluate --tokens=64',
    'sample --prompt=a --tokens=2',
    'export --out=out --step=best',
  ):
    assert main.main(['', *words.split(), '--workdir=run']) == 0
  assert f'loss: {loss:.4f}' in capsys.readouterr().out
  assert 'Cosine between islands' in (tmp_path / 'run/report.html').read_text()
  assert main.main(['', 'replay', '--workdir=run']) == 2
  config.data.path = 'b'
  with pytest.raises(UserError, match='differs in the data'):
    diloco_jax.launch.train(config_lib.resolve(config), 'run')


@integration
@pytest.mark.parametrize('has_room', [True, False])
def test_it_trains_on_while_a_checkpoint_is_written(
  has_room, tmp_path, monkeypatch, capsys
):
  config = configured(checkpoint__keep=3)
  whole = train(config)
  write, train_loop = arrays.Folder.write, loop.Loop.train
  steps, seen, has_trained_on = [], [], threading.Event()

  def slow_write(folder, *arguments):
    if folder.path.parent.name.startswith('5.'):
      assert not has_room or has_trained_on.wait(100)
      seen.append(steps[-1])
    return write(folder, *arguments)

  def on_step(step, _):
    steps.append(step)
    if step == 8:
      has_trained_on.set()

  with monkeypatch.context() as patch:
    patch.setattr(arrays.Folder, 'write', slow_write)
    patch.setattr(loop.Loop, 'train', lambda x: train_loop(x, on_step, 5))
    patch.setattr(host_memory, 'available_bytes', lambda: has_room * 2**40)
    interrupt(config, tmp_path, 9)
  assert seen in ([[8], [9]] if has_room else [[5]])
  assert ('training pauses' in ''.join(capsys.readouterr())) != has_room
  # The checkpoint holds step 5, whatever the later steps have donated.
  shutil.rmtree(tmp_path / 'checkpoints/program/9')
  resumed = train(config, tmp_path)
  assert 'checkpoint of step 5' in ''.join(capsys.readouterr())
  assert resumed.summary['params_digest'] == whole.summary['params_digest']


@integration
def test_no_program_has_a_branch_and_a_merge_takes_only_its_fragment():
  run = config_lib.resolve(configured(launch__runtime='one_program'))
  task = Regression()
  mesh = sharding.make_program_mesh(run.mesh, 3, jax.devices()[:1])
  made = program.Program(run, task, mesh)
  merges = [x.traced for x in made.merges.updates.values()]
  assert len(merges) == 4
  for traced in made.trace(task.batch(0, 0)), *merges:
    assert ' cond[' not in str(traced.jaxpr)
    assert ' while[' not in str(traced.jaxpr)
  for traced in merges:
    shapes = {x.shape for x in traced.jaxpr.in_avals}
    assert len(shapes & {(3, 8), (3, 8, 8)}) == 1


@pytest.mark.slow
@pytest.mark.untimed
def test_an_optimizer_keeps_its_branch_on_every_mesh():
  script = pathlib.Path(__file__).with_name('branches_companion.py')
  subprocess.run(companions.command(script), check=True)
