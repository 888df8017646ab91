"""Default settings give the right result, or refuse before anything is lost."""

import json
import os
import shutil
import tempfile
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.chaos import trace
from diloco_jax.config.builtin import tiny
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import user_folders
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.directory import lock
from diloco_jax.runs.saved_models import best_model
from diloco_jax.telemetry import logs
from tests.own_tasks import kinds
from tests.own_tasks import table
from tests.runtimes.virtual import any_task_test

pytestmark = pytest.mark.integration

RUNTIMES = ['virtual', 'one_program', 'threads']


def _config(**settings):
  config = table.config_of(kinds.Plain, 'islands')
  config.sync.guards = True
  config.update_from_flattened_dict(settings)
  return config


class Certain(kinds.Plain):
  """It is certain of a wrong answer on one held-out batch, and another is padding."""

  is_wrong = True

  def init(self, key):
    return {'w': jnp.ones(4), 'b': jnp.zeros(())}, {}

  def loss(self, params, state, batch, key, train):
    if train:
      return 0 * self.error(params, batch), (state, {})
    losses = -jnp.log(jax.nn.sigmoid(batch['x'] @ params['w']))
    return (losses * batch['y']).sum() / batch['y'].sum(), (state, {})

  def held_out(self):
    x, y = np.ones((8, 4), np.float32), np.ones(8, np.float32)
    wrong = [{'x': -100 * x, 'y': y}] * self.is_wrong
    return [{'x': x, 'y': y}] * 3 + [{'x': x, 'y': 0 * y}] + wrong


class Right(Certain):
  is_wrong = False


@pytest.mark.parametrize('runtime', RUNTIMES)
def test_an_evaluation_leaves_out_padding_but_no_error_of_the_model(runtime):
  right, wrong = (
    diloco_jax.run(x, _config(steps=4), runtime).summary
    for x in (Right, Certain)
  )
  assert right['eval_loss'] == pytest.approx(np.log1p(np.exp(-4)), rel=1e-4)
  assert wrong['eval_loss'] is None
  assert right['eval_skipped_batches'] == wrong['eval_skipped_batches'] == 1


class Sorted(kinds.Plain):
  """Its later held-out batches are harder."""

  count = 12_000

  def held_out(self):
    x = np.zeros((1, 4), np.float32)
    return ({'x': x, 'y': np.float32([k / 1000])} for k in range(self.count))


def test_a_sample_covers_all_of_a_large_held_out_set():
  sample = held_out.choose(Sorted(_config()), 100)
  assert np.mean([x['y'] for x in sample.batches()]) == pytest.approx(
    6, rel=0.02
  )


def test_a_held_out_set_beyond_the_limit_is_refused(monkeypatch, tmp_path):
  monkeypatch.setattr(held_out, 'COUNTED_BATCHES_MAX', 50)
  with pytest.raises(UserError, match='more than 50 held-out batches'):
    diloco_jax.run(Sorted, _config(), 'virtual', tmp_path)
  assert not RunDir(tmp_path).config.exists()


class Uneven(kinds.Plain):
  """The sample of its periodic evaluations is much easier than the rest."""

  shift = 0

  def held_out(self):
    for k in range(4):
      batch = self.batch(kinds.HELD_OUT, k)
      yield batch | {'y': batch['y'] + np.float32(10 * k + self.shift)}


def _best_step(folder):
  return json.loads((RunDir(folder).best / 'score.json').read_text())[
    'global_step'
  ]


@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
def test_the_final_model_competes_on_the_periodic_sample(runtime, tmp_path):
  settings = {'metrics.eval_tokens': 8, 'metrics.eval_every_steps': 12}
  summary = diloco_jax.run(
    Uneven, _config(**settings), runtime, tmp_path
  ).summary
  assert _best_step(tmp_path) == 16
  assert best_model.kept_loss(tmp_path) < summary['eval_loss'] / 10


def test_a_resume_with_other_held_out_data_chooses_the_best_model_anew(
  tmp_path, monkeypatch
):
  diloco_jax.run(Uneven, _config(steps=8), 'one_program', tmp_path)
  monkeypatch.setattr(Uneven, 'shift', 100)
  diloco_jax.run(Uneven, _config(steps=16), 'one_program', tmp_path)
  assert _best_step(tmp_path) == 16
  assert (RunDir(tmp_path).earlier_best / 'score.json').exists()


def test_a_shuffled_held_out_set_keeps_its_best_model(tmp_path):
  class Shuffled(kinds.Plain):
    dice = np.random.default_rng(0)

    def held_out(self):
      return [self.batch(kinds.HELD_OUT, k) for k in self.dice.permutation(12)]

  diloco_jax.run(Shuffled, _config(steps=8), 'one_program', tmp_path)
  Shuffled.data_version = 'with corrected training labels'
  worse = _config(steps=16, **{'outer.lr': 30.0})
  diloco_jax.run(Shuffled, worse, 'one_program', tmp_path)
  assert _best_step(tmp_path) == 8


class Failing(kinds.Plain):
  def batch(self, shard, number):
    if (shard, number) == (0, 12):
      raise OSError('the file server did not answer')
    return super().batch(shard, number)


@pytest.mark.parametrize('runtime', RUNTIMES)
def test_an_error_keeps_the_temporary_folder(
  runtime, tmp_path, monkeypatch, capsys
):
  monkeypatch.setattr(tempfile, 'tempdir', str(tmp_path))
  with pytest.raises(Exception, match='did not answer'):
    diloco_jax.run(Failing, _config(), runtime)
  (kept,) = tmp_path.glob('diloco_jax_*')
  assert str(kept) in capsys.readouterr().err
  assert 'w' in diloco_jax.load(kept, Failing).params


@pytest.mark.parametrize('runtime', ['virtual', 'threads'])
def test_a_run_without_a_token_fails(runtime):
  class Masked(kinds.Plain):
    def batch_tokens(self, batch):
      return 0

  assert (
    diloco_jax.run(Masked, _config(), runtime).summary['status'] == 'failed'
  )


def test_merges_that_a_resume_abandons_count_as_lost(tmp_path):
  def train(steps):
    return diloco_jax.run(
      kinds.Plain, _config(steps=steps), 'one_program', tmp_path
    )

  train(8)
  folder = RunDir(tmp_path).checkpoints
  early = {x: x.read_bytes() for x in folder.rglob('*') if x.is_file()}
  for steps, lost in (16, 0), (20, 8), (24, 8 + 12):
    summary = train(steps).summary
    assert summary['tokens_merged'] == 16 * steps
    assert (summary['tokens_lost'] or 0) == 16 * lost
    shutil.rmtree(folder)  # Only the checkpoint of step 8 survives.
    for path, data in early.items():
      path.parent.mkdir(parents=True, exist_ok=True)
      path.write_bytes(data)


def test_fedbuff_applies_its_last_buffer():
  class Constant(any_task_test.Mean):
    def loss(self, params, state, batch, key, train):
      return params['w'][0], (state, {})

  def moved(size):
    config = diloco_jax.config.default_config()
    config.update_from_flattened_dict({
      'method': 'fedbuff', 'islands': 2, 'steps': 16, 'sync.period': 4, 'data.batch': 8
    })  # fmt: skip
    config.method_args = {'buffer': size}
    return size * float(
      diloco_jax.run(Constant(), config, 'virtual').params['w'][0]
    )

  # No buffer ever fills, so no update is stale, and the model has their sum.
  assert moved(50) == pytest.approx(moved(100), rel=1e-4)
  assert moved(50) < -0.1


@pytest.mark.parametrize('setting', ['workdir', 'branch_from'])
def test_demonstration_text_never_replaces_named_data(setting, tmp_path):
  corpus, run = tmp_path / 'corpus.txt', tmp_path / 'run'
  corpus.write_text(''.join(f'GATTACA{k}\n' for k in range(2000)))
  config = tiny.get_config()
  config.steps, config.data.path = 8, str(corpus)
  diloco_jax.run(diloco_jax.make_task, config, 'one_program', run)
  config.steps, config.data.path = 16, ''
  if setting == 'branch_from':
    config.branch_from, run = str(run), tmp_path / 'branch'
  with pytest.raises(UserError, match=f'--config.data.path={corpus}'):
    diloco_jax.run(diloco_jax.make_task, config, 'one_program', run)


def test_threads_refuse_faults(tmp_path):
  path = tmp_path / 'trace.csv'
  path.write_text('seconds,count\n0,2\n')
  with pytest.raises(UserError, match='chaos'):
    diloco_jax.run(kinds.Plain, _config(chaos=str(path)))


@pytest.mark.parametrize(('limit', 'indices'), [(4, 4), (3, 2)])
def test_each_name_of_a_trace_has_its_own_index_if_there_are_enough(
  limit, indices, tmp_path
):
  path = tmp_path / 'trace.csv'
  rows = '0,add,a 0,add,b 5,remove,a 5,remove,b 5,add,c 5,add,d'
  path.write_text('\n'.join(['seconds,event,machine', *rows.split()]))
  assert len({x.island for x in trace.load(str(path), limit=limit)}) == indices
  stored = trace.load(str(path), limit=limit, indexes_names=False)
  assert {x.island for x in stored} == {0, 1}


def test_a_file_system_without_locks_keeps_a_second_run_out(
  tmp_path, monkeypatch
):
  def unsupported(*_, **__):
    raise OSError('no locks')

  monkeypatch.setattr(disk, 'lock', unsupported)
  monkeypatch.setattr(lock, '_PATIENCE_S', 0.01)
  first = lock.Lock(tmp_path)
  # The holder's heartbeat comes while the second process waits.
  with monkeypatch.context() as patch:
    patch.setattr(
      lock, 'time', types.SimpleNamespace(sleep=lambda _: first._beat())
    )
    with pytest.raises(UserError, match=f'process {os.getpid()}'):
      lock.Lock(tmp_path)
  first.release()
  lock.Lock(tmp_path).release()


@pytest.mark.parametrize('existed', [False, True])
def test_the_cache_folder_is_private(existed, tmp_path, monkeypatch):
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path))
  if existed:
    (tmp_path / 'diloco_jax').mkdir(0o755)
  assert user_folders.cache().stat().st_mode & 0o777 == 0o700


def test_a_call_repeats_no_warning_but_the_next_call_does(capsys):
  for _ in range(2):
    with logs.each_warning_once():
      for _ in range(2):
        with logs.each_warning_once():
          logs.tell(logs.WARNING, 'text')
  assert capsys.readouterr().err == 'warning: text\n' * 2
