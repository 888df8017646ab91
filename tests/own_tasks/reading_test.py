"""What the package reads of a task's batches, and what it refuses."""

import itertools
import shutil

import numpy as np
import pytest

import diloco_jax
from diloco_jax.config import resume
from diloco_jax.data import samples
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from tests.migrations import earlier
from tests.own_tasks import kinds
from tests.own_tasks import table

drawn, starts = [], []


class Drawing(kinds.Plain):
  def training(self, lease):
    for _ in itertools.count():
      drawn.append(lease.lane)
      yield self.batch(0, len(drawn))


def extra_batches(runtime, role, is_object, workdir):
  config = table.config_of(Drawing, role)
  drawn.clear()
  task = Drawing(config) if is_object else Drawing
  summary = diloco_jax.run(task, config, runtime, workdir=workdir).summary
  return len(drawn) - summary['tokens_trained'] // config.data.batch


# A further read would change what islands draw from a generator of their own.
@pytest.mark.untimed
@pytest.mark.parametrize(
  ('runtime', 'role', 'is_object', 'extra'),
  [
    ('virtual', 'islands', False, 1),
    ('virtual', 'islands', True, 1),
    ('one_program', 'islands', False, 1),
  ],
)
def test_only_the_released_reads_precede_training(
  runtime, role, is_object, extra, tmp_path
):
  assert extra_batches(runtime, role, is_object, tmp_path / 'run') == extra


class Counting:
  """A source that counts how often its rows are read."""

  def __init__(self, length):
    self.length, self.reads = length, 0

  def __len__(self):
    return self.length

  def __getitem__(self, index):
    self.reads += 1
    return {k: x[0] for k, x in kinds.examples(0, index, 1).items()}


@pytest.mark.integration
@pytest.mark.parametrize('lengths', [[64], [64, 65, 66, 67]])
def test_no_check_reads_one_source_or_sources_of_unequal_length(lengths):
  sources = [Counting(x) for x in lengths]

  class Sourced(kinds.Plain):
    def training(self, lease):
      own = sources[lease.lane % len(sources)]
      return samples.Batches(own, self.rows, lease, 0)

  config = table.config_of(Sourced, 'islands')
  summary = diloco_jax.run(Sourced, config, 'virtual').summary
  extra = sum(x.reads for x in sources) - summary['tokens_trained']
  assert extra == config.data.batch


class FourRows(kinds.Plain):
  def __init__(self, config):
    self.rows = 4


RUNTIMES = pytest.mark.parametrize(
  'runtime', ['virtual', 'one_program', 'threads']
)


@pytest.mark.slow
@RUNTIMES
def test_a_factory_that_ignores_the_batch_size_gets_a_warning(runtime, capsys):
  diloco_jax.run(FourRows, table.config_of(FourRows, 'islands'), runtime)
  assert capsys.readouterr().err.count('a training batch of 4 examples') == 1


class Repeating(kinds.OneStream):
  repeats_batches = False


@pytest.mark.integration
@pytest.mark.parametrize('role', table.ROLES)
@RUNTIMES
def test_equal_islands_are_refused_until_the_task_is_corrected(
  runtime, role, tmp_path
):
  config = table.config_of(Repeating, role)
  task = Repeating(config)
  for _ in range(2):
    with pytest.raises(UserError, match=r'islands 0 and 1.*repeats_batches'):
      diloco_jax.run(task, config, runtime, tmp_path)
  task.training = kinds.Plain(config).training
  assert (
    diloco_jax.run(task, config, runtime, tmp_path).summary['status'] == 'ok'
  )


@pytest.mark.integration
def test_equal_islands_of_an_earlier_release_resume(tmp_path, capsys):
  config = table.config_of(Repeating, 'islands')
  task = kinds.OneStream(config)
  diloco_jax.run(task, config, 'one_program', tmp_path)
  shutil.rmtree(RunDir(tmp_path).work)
  task.repeats_batches = False
  for config.steps in 24, 32:
    diloco_jax.run(task, config, 'one_program', tmp_path)
    assert 'equal batches' in capsys.readouterr().err


class Numbered(kinds.Plain):
  """It ignores its data shard, and notes where each of its streams begins."""

  repeats_batches = True

  def training(self, lease):
    starts.append(lease.begin)
    return (self.batch(0, k) for k in itertools.count(lease.begin // self.rows))


@pytest.mark.integration
@pytest.mark.parametrize('is_object', [False, True])
def test_equal_workers_of_an_earlier_release_keep_their_one_stream(is_object):
  config = table.config_of(Numbered, 'baseline')
  if not is_object:
    config.task = f'{__name__}:Numbered'
  asked = diloco_jax.config.resolve(config)
  run = resume.continued(asked, earlier.loaded(asked, 9))
  task = Numbered(asked) if is_object else assembly.make_task(run)
  pooled = assembly.with_workers(run, task)
  batch = next(pooled.batches('train', samples.Lease(0, 1, 128, -1)))
  assert starts[-1] == 128
  assert len(np.unique(batch['x'], axis=0)) == run.island_batch


class FromTheStart(kinds.Plain):
  """It cannot seek, as PyTorch's loaders cannot."""

  def training(self, lease):
    return (self.batch(lease.lane, k) for k in itertools.count())


@pytest.mark.integration
@pytest.mark.parametrize('role', table.ROLES)
@pytest.mark.parametrize('runtime', ['one_program', 'threads'])
def test_a_task_that_cannot_seek_resumes_with_its_next_batch(
  runtime, role, tmp_path
):
  config = table.config_of(FromTheStart, role)
  for config.steps in 8, 16:
    result = diloco_jax.run(FromTheStart, config, runtime, tmp_path)
  loss = result.summary['eval_loss']
  table.assert_right(FromTheStart, role, result.params, loss, runtime)


def _bad_last_batch(task):
  yield task.batch(0, 0)
  yield task.batch(0, 1) | {'text': ['a'] * task.rows}


@pytest.mark.integration
@pytest.mark.parametrize(
  ('held_out', 'cause'),
  [
    (lambda task: lambda: _bad_last_batch(task), 'text: got strings'),
    (lambda task: iter([task.batch(0, 0)]).__iter__, 'read only once'),
    (lambda task: lambda: 1 / 0, 'ZeroDivisionError'),
    (
      lambda task: lambda: [{'x': task.batch(0, 0)['x']}],
      'KeyError.*must accept',
    ),
  ],
)
@RUNTIMES
def test_bad_held_out_data_is_refused_before_training(
  runtime, held_out, cause, tmp_path
):
  config = table.config_of(kinds.Plain, 'islands')
  task = kinds.Plain(config)
  task.held_out = held_out(task)
  with pytest.raises(UserError, match=cause):
    diloco_jax.run(task, config, runtime, tmp_path)
  assert not RunDir(tmp_path).config.exists()
