"""Data parallelism applies the loss to each worker's own rows."""

import json
import os
import subprocess
import sys

import jax
from jax.experimental import io_callback
import jax.numpy as jnp
import numpy as np
import portpicker
import pytest

import diloco_jax
from diloco_jax.errors import UserError
from tests import releases
from tests.own_tasks import kinds
from tests.own_tasks import table

pytestmark = pytest.mark.integration


def _run(task, **settings):
  config = table.config_of(kinds.Plain, 'baseline')
  config.update_from_flattened_dict(settings)
  return diloco_jax.run(task, config, 'virtual')


def test_a_task_object_keeps_its_pairs():
  config = table.config_of(kinds.PairedHalves, 'baseline')
  result = _run(kinds.PairedHalves(config))
  loss = result.summary['eval_loss']
  table.assert_right(kinds.PairedHalves, 'baseline', result.params, loss)


def test_the_workers_losses_may_have_an_ordered_callback():
  class Ordered(kinds.PairedHalves):
    def error(self, params, batch):
      io_callback(lambda _: None, None, batch['x'], ordered=True)
      return super().error(params, batch)

  result = _run(Ordered)
  loss = result.summary['eval_loss']
  table.assert_right(kinds.PairedHalves, 'baseline', result.params, loss)


def test_the_workers_statistics_need_no_rank_promotion():
  class Counting(kinds.PairedHalves):
    def init(self, key):
      return super().init(key)[0], {'mean': jnp.zeros(4)}

    def loss(self, params, state, batch, key, train):
      new = {'mean': batch['x'].mean(0)} if train else state
      return self.error(params, batch), (new, {})

  with jax.numpy_rank_promotion('raise'):
    result = _run(Counting)
  loss = result.summary['eval_loss']
  table.assert_right(kinds.PairedHalves, 'baseline', result.params, loss)


def test_an_object_with_the_summed_batch_still_reads_every_client():
  config = table.config_of(kinds.Plain, 'baseline')
  task, lanes = kinds.Plain(config), set()
  task.rows *= config.islands
  task.batch = lambda shard, k: (
    lanes.add(shard) or kinds.examples(shard, k, task.rows)
  )
  summary = _run(task).summary
  assert lanes == {0, 1, kinds.HELD_OUT}
  assert summary['tokens_trained'] == config.steps * config.islands * task.rows


class Ragged(kinds.Plain):
  def batch(self, shard, number):
    return super().batch(shard, number) | {
      'z': np.zeros((self.rows, 1 + shard))
    }


@pytest.mark.parametrize(
  ('kind', 'settings', 'cause'),
  [
    (Ragged, {}, 'island 1: got rows of .* pad them'),
    (kinds.Plain, {'inner.accumulate': 16}, 'a multiple of 16'),
    (type('Apart', (kinds.RowState,), {'joins_batches': False}), {}, 'joins_b'),
  ],
)
def test_no_fallback_reads_only_one_client(kind, settings, cause):
  with pytest.raises(UserError, match=cause):
    _run(kind, **settings)


def test_an_object_with_a_state_for_each_row_needs_a_factory():
  config = table.config_of(kinds.Plain, 'baseline')
  with pytest.raises(
    UserError, match=r'a row for each example.*pass a factory'
  ):
    _run(kinds.RowState(config))
  config.data.batch = 4  # A statistic may have as many features by chance.
  assert (
    _run(kinds.Normalized(config), **{'data.batch': 4}).summary['status']
    == 'ok'
  )


_SHARE = """
import jax, numpy as np
from diloco_jax.runs.assembly import worker_losses
class Task:
  def loss(self, w, state, x, key, train):
    return ((x @ w) ** 2).mean(), (state, {})
def loss(w, x):
  workers = [(Task(), (64,))] * 4
  return worker_losses.mean_loss(workers, w, {}, x, jax.random.key(0))[0]
w, x = np.ones((256, 256), 'f'), np.ones((256, 256), 'f')
rows = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), 'data'), jax.P('data'))
one, each = (
  jax.jit(jax.grad(loss)).lower(w, y).compile().cost_analysis()['flops']
  for y in (x, jax.device_put(x, rows))
)
assert each < 0.3 * one, each / one
"""


def test_each_device_computes_only_its_share():
  variables = os.environ | {
    'XLA_FLAGS': '--xla_force_host_platform_device_count=4'
  }
  subprocess.run([sys.executable, '-c', _SHARE], env=variables, check=True)


@pytest.mark.slow
@pytest.mark.parametrize(
  'runtime',
  ['processes', pytest.param('one_program', marks=pytest.mark.extended)],
)
def test_two_hosts_keep_the_pairs(runtime, tmp_path):
  (tmp_path / 'config.py').write_text(
    'from tests.own_tasks import kinds, table\n'
    "get_config = lambda: table.config_of(kinds.PaddedPairs, 'baseline')\n"
  )
  command = [
    *(sys.executable, '-m', 'diloco_jax', 'train'),
    f'--config={tmp_path}/config.py',
    f'--workdir={tmp_path}/run',
    '--config.task=tests.own_tasks.kinds:PaddedPairs',
    f'--config.launch.runtime={runtime}',
    '--config.mesh.processes=2',
  ]
  seats = [[]]  # The command starts both processes.
  if runtime == 'one_program':
    address = f'--coordinator=127.0.0.1:{portpicker.pick_unused_port()}'
    seats = [[address, f'--rank={k}'] for k in (0, 1)]
  variables = os.environ | {'PYTHONPATH': str(releases.ROOT)}
  hosts = [subprocess.Popen([*command, *x], env=variables) for x in seats]
  assert [x.wait() for x in hosts] == [0] * len(hosts)
  loss = json.loads((tmp_path / 'run/summary.json').read_text())['eval_loss']
  params = diloco_jax.load(tmp_path / 'run').params
  table.assert_right(kinds.PaddedPairs, 'baseline', params, loss)
