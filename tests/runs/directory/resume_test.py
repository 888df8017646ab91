"""A resume takes the newest state on disk, or refuses and changes nothing."""

import contextlib
import functools
import itertools
import pathlib
import shutil
import tempfile

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import prepare as prepare_lib
from diloco_jax.runs.directory import resume as resume_lib
from diloco_jax.runtimes.threads import runtime as threads
from diloco_jax.storage import parameters
from diloco_jax.telemetry.event_log import tape as tape_lib
from tests.compatibility import archives

pytestmark = pytest.mark.integration

STEPS = 16
RELEASED = archives.shared('v0_1_0')


class LineTask:
  def init(self, key):
    del key
    return {'slope': jnp.zeros(2), 'offset': jnp.zeros(1)}, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    predicted = batch['x'] @ params['slope'] + params['offset']
    return jnp.mean((predicted - batch['y']) ** 2), (state, {})

  def batches(self, split, lease):
    del lease
    rng = np.random.default_rng(0)
    for _ in itertools.count() if split == 'train' else range(2):
      x = rng.normal(size=(8, 2)).astype(np.float32)
      yield {'x': x, 'y': x @ np.float32([1, -2]) + 0.5}


TASK = LineTask()


def make_run(steps, download='f32', shards=1, every_s=1000.0):
  config = config_lib.default_config()
  config.islands, config.steps = 1, steps
  config.sync.fragments, config.sync.period = 2, 4
  config.sync.download, config.sync.shards = download, shards
  config.inner.lr, config.inner.warmup_steps = 0.1, 1
  config.inner.total_steps = 4 * STEPS
  config.checkpoint.every_s = every_s
  config.sync.limits.checkpoint_age_periods = 2.0
  config.launch.runtime, config.launch.step_floor_ms = 'threads', 10.0
  return config_lib.resolve(config)


def run_id(folder):
  return checkpoints.run_id(discovery.read_token(RunDir(folder).token))


def prepare(folder, run):
  prepared = prepare_lib.prepare(run, folder, TASK)
  prepared.lock.release()
  return prepared.run


def train(folder, run):
  run = prepare(folder, run)
  threads.ThreadRun(
    run, TASK, folder, run_id=run_id(folder), evaluate=False
  ).train()


@functools.cache
def trained(stages=1, **how):
  """A run that was trained for STEPS steps, `stages` times over."""
  root = absltest.get_default_test_tmpdir()
  pathlib.Path(root).mkdir(parents=True, exist_ok=True)
  folder = pathlib.Path(tempfile.mkdtemp(dir=root)) / 'sweep[3]'
  if stages > 1:
    shutil.copytree(trained(stages - 1, **how), folder)
  train(folder, make_run(stages * STEPS, **how))
  return folder


def lines(folder, kind):
  tape = tape_lib.read_tape(folder / 'tape' / 'syncer.jsonl', events=False)
  return [x for x in tape if x['kind'] == kind]


def spoil(folder):
  """Overwrites every file of values below a folder."""
  for path in folder.rglob('*'):
    if path.is_file() and (path.name == '0' or path.parent.name == 'd'):
      path.write_bytes(bytes(path.stat().st_size))


class ResumingTest(parameterized.TestCase):
  def copy(self, source):
    self.folder = pathlib.Path(self.create_tempdir().full_path) / 'sweep[3]'
    shutil.copytree(source, self.folder)

  def replace(self, name, source):
    shutil.rmtree(self.folder / name)
    shutil.copytree(source / name, self.folder / name)

  def assertOffersTheModel(self, model, from_model, **how):
    run = prepare(self.folder, make_run(3 * STEPS, **how))
    planned = assembly.layout(run, assembly.param_shapes(TASK, 0))
    resume = resume_lib.Resume(planned, TASK, self.folder, run_id(self.folder))
    snapshot = resume.snapshot()
    self.assertEqual(resume.from_model is not None, from_model)
    params = parameters.load(model / 'model', assembly.param_shapes(TASK, 0))
    for p, made in enumerate(resume.past.memory.history):
      self.assertEqual(snapshot.held[p], (made[-1].version, made[-1].digest))
      jax.tree.map(
        np.testing.assert_array_equal,
        snapshot.pieces[p].theta,
        planned.partition.take(params, p),
      )

  def assertRefused(self, why):
    def files():
      found = (x for x in self.folder.rglob('*') if x.name != 'lock')
      return {x: x.read_bytes() for x in found if x.is_file()}

    before = files()
    with self.assertRaisesRegex(UserError, why):
      prepare(self.folder, make_run(3 * STEPS))
    self.assertEqual(files(), before)

  @parameterized.named_parameters(
    ('deleted', {}),
    ('lossy_download_and_none_written', {'download': 'int4', 'every_s': 0.0}),
    ('two_shards', {'download': 'bf16', 'shards': 2}),
  )
  def test_without_checkpoints_no_merge_is_lost(self, how):
    self.copy(trained(1, **how))
    for name in ('checkpoints', 'shards/1/checkpoints', 'shards/model_1'):
      shutil.rmtree(self.folder / name, ignore_errors=True)
    train(self.folder, make_run(2 * STEPS, **how))
    for shard in range(how.get('shards', 1)):
      folder = RunDir(self.folder).shard(shard).root
      (recovered,) = lines(folder, 'recovered')
      self.assertEqual(recovered['merges_lost'], 0)
      self.assertEqual(set(recovered['sources']), {'snapshot'})
      self.assertGreater(min(merges for _, merges in recovered['parents']), 0)
      self.assertLen(lines(folder, 'exported'), 2)

  def test_a_snapshot_is_preferred_since_it_has_the_momentum(self):
    self.copy(trained(2))
    self.assertOffersTheModel(trained(2), from_model=False)

  def test_snapshots_are_read_when_no_more_are_written(self):
    self.copy(trained(2))
    shutil.rmtree(self.folder / 'model')
    self.assertOffersTheModel(trained(2), from_model=False, every_s=0.0)

  def test_damaged_snapshots_give_way_to_the_model(self):
    self.copy(trained(2))
    spoil(self.folder / 'checkpoints')
    self.assertOffersTheModel(trained(2), from_model=True)

  def test_older_snapshots_give_way_to_the_model(self):
    self.copy(trained(2))
    self.replace('checkpoints', trained(1))
    self.assertOffersTheModel(trained(2), from_model=True)

  def test_an_older_or_damaged_model_gives_way_to_the_snapshot(self):
    self.copy(trained(2))
    self.replace('model', trained(1))
    self.assertOffersTheModel(trained(2), from_model=False)
    spoil(self.folder / 'model')
    self.assertOffersTheModel(trained(2), from_model=False)

  def test_the_model_of_the_first_release_is_recognized(self):
    self.copy(RELEASED / 'run')
    self.enter_context(contextlib.chdir(RELEASED))  # data.path is relative.
    shutil.rmtree(self.folder / 'checkpoints')
    run = serialization.load(self.folder)
    task = assembly.make_task(run)
    planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
    resume = resume_lib.Resume(planned, task, self.folder, run_id(self.folder))
    resume.check(has_islands=True)
    newest = [(x[-1].version, x[-1].digest) for x in resume.past.memory.history]
    self.assertEqual(list(resume.snapshot().held), newest)

  def test_island_checkpoints_are_enough(self):
    self.copy(trained(1))
    for name in ('checkpoints/syncer', 'model'):
      shutil.rmtree(self.folder / name)
    train(self.folder, make_run(2 * STEPS))
    (recovered,) = lines(self.folder, 'recovered')
    self.assertGreater(min(merges for _, merges in recovered['parents']), 0)

  def test_an_outdated_island_checkpoint_gives_way_to_a_new_optimizer(self):
    self.copy(trained(2))
    self.replace('checkpoints/island_0', trained(1))
    train(self.folder, make_run(3 * STEPS))
    self.assertEqual(
      lines(self.folder, 'joined')[-1]['entry'], 'parameters_only'
    )
    self.assertLen(lines(self.folder, 'exported'), 3)

  @parameterized.product(tape=['missing', 'cut'], left=['model', 'checkpoints'])
  def test_a_tape_that_ends_too_early_is_refused(self, tape, left):
    self.copy(trained(2))
    shutil.rmtree(self.folder / ('checkpoints' if left == 'model' else 'model'))
    self.replace('tape', trained(1))
    if tape == 'missing':
      shutil.rmtree(self.folder / 'tape')
    self.assertRefused('does not record' if left == 'model' else 'ends before')

  def test_a_damaged_model_without_a_snapshot_is_refused(self):
    self.copy(trained(1))
    shutil.rmtree(self.folder / 'checkpoints')
    spoil(self.folder / 'model')
    self.assertRefused('expected a model that can be read')

  def test_a_trained_run_without_any_state_is_refused(self):
    self.copy(trained(1))
    shutil.rmtree(self.folder / 'model')
    spoil(self.folder / 'checkpoints')
    self.assertRefused('without a usable snapshot')

  @parameterized.parameters('threads', 'virtual')
  def test_run_refuses_to_overwrite_or_misplace_a_model(self, runtime):
    self.copy(trained(1))
    shutil.rmtree(self.folder / 'tape')
    cause = {
      'threads': 'a tape that is missing',
      'virtual': 'of an earlier run',
    }
    with self.assertRaisesRegex(UserError, cause[runtime]):
      diloco_jax.run(TASK, make_run(STEPS), runtime, self.folder)
    with self.assertRaisesRegex(UserError, 'cannot hold arrays'):
      diloco_jax.run(TASK, make_run(STEPS), runtime, self.folder / 'a\\b')


if __name__ == '__main__':
  absltest.main()
