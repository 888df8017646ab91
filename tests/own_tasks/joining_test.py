"""Data parallelism joins batches unless their rows refer to each other."""

import itertools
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
from diloco_jax.runs.assembly import row_order
from tests import releases
from tests.own_tasks import kinds
from tests.own_tasks import table

pytestmark = pytest.mark.integration

_SPLIT = "applies the loss to each worker's batch"


def _run(task, **settings):
  config = table.config_of(kinds.Plain, 'baseline')
  config.update_from_flattened_dict(settings)
  return diloco_jax.run(task, config, 'virtual')


def _with_dropout(kind):
  class Dropped(kind):
    def loss(self, params, state, batch, key, train):
      if train:
        is_kept = jax.random.bernoulli(key, 0.3, batch['x'].shape)
        batch = batch | {'x': batch['x'] * is_kept / 0.3}
      return super().loss(params, state, batch, key, train)

  return Dropped


class Contrastive(kinds.Plain):
  """Its rows interact, but their order does not matter."""

  def error(self, params, batch):
    scores = jnp.outer(self.predict(params, batch), batch['y'])
    return -jnp.diag(jax.nn.log_softmax(scores)).mean()


class Narrow(kinds.Plain):
  def error(self, params, batch):
    narrow = jax.tree.map(jnp.bfloat16, (params, batch))
    return super().error(*narrow)


@pytest.mark.parametrize(
  ('kind', 'is_split'),
  [
    (_with_dropout(kinds.PairedHalves), True),
    (_with_dropout(kinds.Plain), False),
    (Contrastive, False),
    (Narrow, False),
  ],
)
def test_noise_neither_hides_pairs_nor_passes_for_them(kind, is_split, capsys):
  _run(kind, steps=1)
  assert (_SPLIT in capsys.readouterr().err) == is_split


def test_a_task_object_keeps_its_pairs():
  config = table.config_of(kinds.PairedHalves, 'baseline')
  result = _run(kinds.PairedHalves(config))
  loss = result.summary['eval_loss']
  table.assert_right(kinds.PairedHalves, 'baseline', result.params, loss)


def test_a_task_object_that_ignores_its_shard_keeps_its_pairs():
  class OneStream(kinds.PairedHalves):
    def training(self, lease):
      return (self.batch(0, k) for k in itertools.count())

  class Dealt(kinds.PairedHalves):
    def training(self, lease):
      numbers = itertools.count(lease.lane, lease.lanes)
      return (self.batch(0, k) for k in numbers)

  config = table.config_of(kinds.PairedHalves, 'baseline')
  found, wanted = (_run(x(config)).params['w'] for x in (OneStream, Dealt))
  np.testing.assert_allclose(found, wanted, atol=1e-6)


def test_the_workers_losses_may_have_an_ordered_callback():
  class Ordered(kinds.PairedHalves):
    joins_batches = False

    def error(self, params, batch):
      io_callback(lambda _: None, None, batch['x'], ordered=True)
      return super().error(params, batch)

  result = _run(Ordered)
  loss = result.summary['eval_loss']
  table.assert_right(kinds.PairedHalves, 'baseline', result.params, loss)


def test_the_workers_statistics_need_no_rank_promotion():
  class Counting(kinds.PairedHalves):
    joins_batches = False

    def init(self, key):
      return super().init(key)[0], {'mean': jnp.zeros(4)}

    def loss(self, params, state, batch, key, train):
      new = {'mean': batch['x'].mean(0)} if train else state
      return self.error(params, batch), (new, {})

  with jax.numpy_rank_promotion('raise'):
    result = _run(Counting)
  loss = result.summary['eval_loss']
  table.assert_right(kinds.PairedHalves, 'baseline', result.params, loss)


class Printing(kinds.PairedHalves):
  def error(self, params, batch):
    jax.debug.callback(lambda _: None, batch['x'])
    return super().error(params, batch)


def test_a_loss_that_cannot_be_checked_is_joined_and_the_advice_works(capsys):
  joined = _run(Printing).params
  assert capsys.readouterr().err.count('joins_batches to False') == 1
  declared = type('Declared', (Printing,), {'joins_batches': False})
  result = _run(declared)
  assert 'warning' not in capsys.readouterr().err
  loss = result.summary['eval_loss']
  table.assert_right(kinds.PairedHalves, 'baseline', result.params, loss)
  assert not np.allclose(joined['w'], result.params['w'], atol=0.01)


@pytest.mark.parametrize(
  ('kind', 'checks'),
  [
    (kinds.Plain, 1),
    (kinds.OwnSources, 0),
    (type('Joining', (kinds.Graph,), {'joins_batches': True}), 0),
  ],
)
def test_the_check_compiles_once_where_it_is_needed(
  kind, checks, monkeypatch, capsys
):
  calls, changes = [], row_order._changes
  monkeypatch.setattr(
    row_order, '_changes', lambda *x: calls.append(x) or changes(*x)
  )
  _run(kind, steps=1)
  assert len(calls) == checks
  assert _SPLIT not in capsys.readouterr().err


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
