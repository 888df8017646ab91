"""A syncer in several shards: the same run, with its fragments shared out."""

import json
import pathlib
import shutil

from absl.testing import absltest
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax import main
from diloco_jax.run_dir import RunDir
from diloco_jax.status import dashboard

pytestmark = pytest.mark.integration

FRAGMENTS = 4


class CurveTask:
  """Least squares with four tensors, one in each fragment."""

  def init(self, key):
    del key
    return {f'w{k}': jnp.full((3,), 0.1 * k) for k in range(FRAGMENTS)}, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    predicted = sum(
      jnp.tanh(batch['x'] + 0.3 * k) @ params[f'w{k}'] for k in range(FRAGMENTS)
    )
    return jnp.mean((predicted - batch['y']) ** 2), (state, {})

  def batches(self, split, lease):
    rng = np.random.default_rng(99 if split == 'test' else lease.lane)
    count = 2 if split == 'test' else 10**9
    for _ in range(count):
      x = rng.normal(size=(8, 3)).astype(np.float32)
      yield {'x': x, 'y': np.sin(x.sum(axis=1)).astype(np.float32)}


def make_config(shards, **changes):
  config = config_lib.default_config()
  config.islands = 2
  config.steps = 24
  config.inner.lr = 0.05
  config.inner.warmup_steps = 1
  config.metrics.eval_every_s = 0.0
  config.metrics.tensorboard = False
  config.checkpoint.every_s = 0.0
  config.sync.fragments = FRAGMENTS
  config.sync.period = 8
  config.sync.shards = shards
  for path, value in changes.items():
    config.update_from_flattened_dict({path.replace('__', '.'): value})
  return config


def lock_step(shards, runtime='threads'):
  config = make_config(shards, preset='streaming_diloco', sync__overlap=1)
  return diloco_jax.run(CurveTask(), config, runtime=runtime)


class LockStepTest(absltest.TestCase):
  def assertSame(self, result, alone):
    jax.tree.map(np.testing.assert_array_equal, result.params, alone.params)
    for name in (
      'status', 'merges', 'params_digest', 'inner_steps_total',
      'tokens_trained', 'tokens_merged', 'tokens_pending', 'faults',
    ):  # fmt: skip
      self.assertEqual(result.summary[name], alone.summary[name], name)

  def test_two_shards_give_the_bits_of_one_syncer(self):
    # In virtual time, which is quicker; the arithmetic is the same.
    self.assertSame(lock_step(2), lock_step(1, 'virtual'))

  @pytest.mark.slow
  def test_the_same_to_the_bit_with_any_number_of_shards(self):
    alone = lock_step(1)
    self.assertEqual(alone.summary['status'], 'ok')
    for shards in (2, 4):
      with self.subTest(shards=shards):
        self.assertSame(lock_step(shards), alone)

  def test_the_status_page_counts_every_shard(self):
    folder = pathlib.Path(self.create_tempdir().full_path) / 'run'
    config = make_config(2, preset='streaming_diloco', sync__overlap=1)
    result = diloco_jax.run(
      CurveTask(), config, runtime='threads', workdir=folder
    )
    told = dashboard.Board(folder).read()
    figures = told['figures']
    for name in (
      'status', 'merges', 'bytes_up', 'bytes_down', 'tokens_trained',
      'tokens_merged', 'tokens_lost', 'tokens_pending', 'inner_steps_total',
      'rounds_closed', 'islands_committed',
    ):  # fmt: skip
      self.assertEqual(figures[name], result.summary[name], name)
    self.assertEqual(
      {x['fragment'] for x in told['rounds']}, set(range(FRAGMENTS))
    )

  def test_virtual_time_has_one_syncer(self):
    with self.assertRaisesRegex(errors.UserError, 'sync.shards: got 2'):
      lock_step(2, 'virtual')


@pytest.mark.slow
@pytest.mark.parametrize('shard', [0, 1])
def test_a_kill_between_two_exports_is_completed_and_replays(tmp_path, shard):
  config = make_config(
    2,
    checkpoint__every_s=0.2,
    sync__limits__lease_s=4.0,
    launch__step_floor_ms=50.0,
  )
  run_dir = RunDir(tmp_path)
  diloco_jax.run(CurveTask(), config, 'threads', tmp_path)
  # This leaves what the run directory held just before that shard's export.
  path = run_dir.shard(shard).syncer_tape
  lines = path.read_text().splitlines(keepends=True)
  last = max(k for k, x in enumerate(lines) if json.loads(x)['kind'] == 'merge')
  path.write_text(''.join(lines[: last + 1]))
  shutil.rmtree(run_dir.shard_model(shard))
  shutil.rmtree(tmp_path / 'model')
  (tmp_path / 'summary.json').unlink()
  result = diloco_jax.run(CurveTask(), config, 'threads', tmp_path)
  assert result.summary['status'] == 'ok'
  start, _ = CurveTask().init(None)
  for name, value in diloco_jax.load(tmp_path, CurveTask()).params.items():
    assert not np.allclose(value, start[name])
  assert main.main(['', 'replay', f'--workdir={tmp_path}']) == 0


if __name__ == '__main__':
  absltest.main()
