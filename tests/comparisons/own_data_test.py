"""Data parallelism trains on what its islands would read, and is evaluated alike."""

import csv
import itertools
import json
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.errors import UserError
from tests import releases
from tests.runtimes.virtual import trial

pytestmark = pytest.mark.integration

STEPS, RATE = 60, 0.05
UNEQUAL = '1.data.batch=2,2.data.batch=6'


def batch_of(lane, step, rows):
  """Each client has its own feature and its own offset of the targets."""
  x = np.random.default_rng([lane, step]).normal(size=(rows, 4))
  x[:, lane] *= 2
  return {'x': np.float32(x), 'y': np.float32(x @ [1, -2, 3, 0.5] + lane)}


class Clients:
  """Its loss and its held-out data rely on the batch size that it was made for."""

  def __init__(self, config):
    self.rows = config.data.batch

  def init(self, key):
    return {'w': jnp.zeros(4), 'b': jnp.zeros(())}, {}

  def loss(self, params, state, batch, key, train):
    errors = batch['x'] @ params['w'] + params['b'] - batch['y']
    return (errors.reshape(self.rows) ** 2).mean(), (state, {})

  def inner_optimizer(self, options):
    return optax.sgd(RATE)

  def batches(self, split, lease):
    if split != 'train':
      return (batch_of(k, 999, self.rows) for k in range(3))
    steps = itertools.count(lease.begin // self.rows)
    return (batch_of(lease.lane, k, self.rows) for k in steps)


class AnySize(Clients):
  def loss(self, params, state, batch, key, train):
    errors = batch['x'] @ params['w'] + params['b'] - batch['y']
    return (errors**2).mean(), (state, {})


def config_of(folder=None, faults=(), **settings):
  made = diloco_jax.config.default_config()
  made.update_from_flattened_dict({
    'preset': 'data_parallel', 'islands': 3, 'steps': STEPS, 'data.batch': 4,
    'metrics.tensorboard': False, 'metrics.status_port': -1, **settings,
  })  # fmt: skip
  if faults:
    made.chaos = trial.config(folder, faults).chaos
  return made


def plain_loop(sizes, steps=STEPS):
  task, tx = AnySize(config_of()), optax.sgd(RATE)
  params = task.init(None)[0]
  gradient = jax.jit(jax.grad(lambda x, y: task.loss(x, {}, y, None, True)[0]))
  for step in range(steps):
    parts = [batch_of(k, step, rows) for k, rows in enumerate(sizes)]
    batch = jax.tree.map(lambda *x: np.concatenate(x), *parts)
    updates, _ = tx.update(gradient(params, batch), tx.init(params))
    params = optax.apply_updates(params, updates)
  return params


@pytest.mark.parametrize('runtime', ['virtual', 'threads', 'one_program'])
def test_the_job_equals_a_plain_loop_over_the_islands_batches(
  runtime, tmp_path
):
  is_equal = runtime == 'one_program'
  crash = [plan.Fault(31.0, plan.CRASH_ISLAND, 2, 4.0)] * (runtime == 'virtual')
  settings = (
    {} if is_equal else {'launch.unequal': '1.data.batch=2,2.data.batch=9'}
  )
  config = config_of(tmp_path, crash, **settings, **{'checkpoint.every_s': 7.0})
  result = diloco_jax.run(Clients, config, runtime)
  expected = plain_loop([4, 4, 4] if is_equal else [4, 2, 9])
  assert trial.distance(result.params, expected) < 1e-6
  held_out = Clients(config)
  losses = [
    held_out.loss(expected, {}, x, None, False)[0]
    for x in held_out.batches('test', None)
  ]
  assert result.summary['eval_loss'] == pytest.approx(np.mean(losses), 1e-4)
  assert len(result.summary['faults']) == len(crash)


def test_an_object_supplies_each_worker_whatever_its_batch_size():
  one, whole = (AnySize(config_of(**{'data.batch': x})) for x in (4, 12))
  for task, sizes in (one, [4, 4, 4]), (whole, [12, 12, 12]):
    result = diloco_jax.run(task, config_of(), 'virtual')
    assert trial.distance(result.params, plain_loop(sizes)) < 1e-6


class Ids(AnySize):
  """Healthy row numbers, whose first batch looks like positions within a batch."""

  def batches(self, split, lease):
    for k, batch in enumerate(super().batches(split, lease)):
      yield batch | {'id': np.arange(self.rows) + self.offset(k)}

  def offset(self, step):
    return step * self.rows


class Positions(Ids):
  def offset(self, step):
    return 0


class Table(AnySize):
  def batches(self, split, lease):
    return (x | {'table': np.ones(5)} for x in super().batches(split, lease))


@pytest.mark.parametrize('task', [Ids, Positions, Table])
def test_any_arrays_of_the_workers_are_read(task, capsys):
  result = diloco_jax.run(task, config_of(), 'virtual')
  assert trial.distance(result.params, plain_loop([4, 4, 4])) < 1e-6
  assert 'warning' not in capsys.readouterr().err


def test_a_branch_continues_each_clients_data(tmp_path):
  parent = config_of(preset='diloco', steps=20, **{'sync.period': 4})
  parent.sync.fragments = 1
  diloco_jax.run(Clients, parent, 'virtual', tmp_path / 'parent')
  read = []

  class Noting(Clients):
    def batches(self, split, lease):
      if split == 'train' and lease.begin:
        read.append(tuple(lease[:3]))
      return super().batches(split, lease)

  branch = config_of(branch_from=str(tmp_path / 'parent'), steps=24)
  diloco_jax.run(Noting, branch, 'virtual')
  assert read[-3:] == [(k, 3, 20 * 4) for k in range(3)]


class Site(AnySize):
  """`data.path` names a client, which has few rows and declares them."""

  def __init__(self, config):
    super().__init__(config)
    self.name = int(config.data.path or 3)
    self.source = sources.Arrays(**batch_of(self.name, 0, 2 + 5 * self.name))

  def describe_data(self):
    return samples.describe(self.source)

  def batches(self, split, lease):
    if split != 'train':
      return iter([batch_of(self.name, 999, 8)])
    return samples.Batches(self.source, self.rows, lease, 0)


def test_one_merge_per_step_equals_the_baseline_on_sites(tmp_path):
  """With SGD and the plain mean, both are the same algorithm."""
  config = config_of(**{
    'preset': 'diloco', 'sync.period': 1, 'sync.fragments': 1, 'steps': 24,
    'outer.lr': 1.0, 'outer.momentum': 0.0, 'sync.guards': False,
    'launch.unequal': '0.data.path=0,1.data.path=1,2.data.path=1',
  })  # fmt: skip
  baseline, arm = diloco_jax.sweep(config, tmp_path, task=Site)
  assert abs(arm['gap']) < 1e-4
  ours, theirs = (
    json.loads((tmp_path / x['workdir'] / 'summary.json').read_text())['sites']
    for x in (baseline, arm)
  )
  losses = [
    sorted(x['eval_loss'] for x in own if x['eval_loss'])
    for own in (ours, theirs)
  ]
  np.testing.assert_allclose(*losses, rtol=1e-4)


def test_a_sweep_of_text_sites_has_curves_and_the_tasks_metrics(
  tmp_path, capsys
):
  rng = np.random.default_rng(0)
  for name, letters in ('a', 'abc '), ('b', 'xyz '):
    (tmp_path / name).write_text(''.join(rng.choice(list(letters), 8000)))
  config = config_of(**{
    'preset': 'diloco', 'islands': 2, 'steps': 24, 'sync.period': 4,
    'model.width': 16, 'model.depth': 1, 'model.heads': 2, 'data.sequence': 16,
    'inner.lr': 0.03, 'inner.warmup_steps': 1, 'metrics.eval_every_steps': 8,
    'launch.unequal': f'0.data.path={tmp_path}/a,1.data.path={tmp_path}/b',
  })  # fmt: skip
  rows = diloco_jax.sweep(config, tmp_path / 'sweep')
  # Four equally likely letters; the demonstration corpus has a loss above 3.
  assert np.log(4) < rows[0]['eval_loss'] < np.log(7)
  assert 'held-out accuracy' in capsys.readouterr().out
  assert (tmp_path / 'sweep/accuracy_by_time.png').exists()
  with (tmp_path / 'sweep/curves.csv').open() as file:
    points = list(csv.DictReader(file))
  for row in rows:
    own = [x for x in points if x['arm'] == row['arm']]
    assert {'0', '8', '16', '24'} <= {x['step'] for x in own}
    assert float(own[-1]['eval_loss']) == pytest.approx(row['eval_loss'])


class Longer(Site):
  def batches(self, split, lease):
    wide = {'more': np.ones((self.rows, 1 + self.name))}
    return (x | wide for x in super().batches(split, lease))


def test_sites_with_other_arrays_are_refused():
  config = config_of(**{'launch.unequal': '0.data.path=0'})
  with pytest.raises(UserError, match='data parallelism joins them'):
    diloco_jax.run(Longer, config, 'virtual')


def _stored_by_the_release(folder):
  config = config_of(task='tests.comparisons.own_data_test:Clients', steps=20)
  diloco_jax.run(diloco_jax.make_task, config, 'threads', f'{folder}/job')
  diloco_jax.sweep(_swept(), f'{folder}/sweep')
  shutil.copytree(f'{folder}/job', f'{folder}/copy')
  return _continued(f'{folder}/copy')


def _continued(job):
  """Returns the weights after a resume."""
  config = config_of(task='tests.comparisons.own_data_test:Clients', steps=30)
  result = diloco_jax.run(diloco_jax.make_task, config, 'threads', job)
  return result.params['w'].tolist()


def _swept():
  return config_of(**{
    'task': 'tests.comparisons.own_data_test:AnySize', 'preset': 'diloco',
    'steps': 16, 'sync.period': 4, 'launch.unequal': UNEQUAL + ',0.data.batch=7',
  })  # fmt: skip


@pytest.mark.slow
def test_what_version_0_8_has_stored_reads_as_before(tmp_path, capsys):
  if not releases.is_in_history('3482ee0d'):
    pytest.skip('this needs the git history')
  expected = releases.call('3482ee0d', _stored_by_the_release, str(tmp_path))
  np.testing.assert_allclose(_continued(f'{tmp_path}/job'), expected, atol=1e-6)
  before = set((tmp_path / 'sweep/runs').iterdir())
  config = _swept()
  with pytest.raises(UserError, match='keep_unverified=True'):
    diloco_jax.sweep(config, tmp_path / 'sweep')
  config.checkpoint.keep_unverified = True
  diloco_jax.sweep(config, tmp_path / 'sweep')
  # Only the baseline, which had read one island's data, is trained again.
  after = set((tmp_path / 'sweep/runs').iterdir())
  assert before < after and len(after - before) == 1
  assert 'An earlier version has trained' in capsys.readouterr().err
