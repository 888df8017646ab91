"""A task that reads its own data gets all of its rows, and may declare them."""

import collections
from concurrent import futures
import json
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax import launch
from diloco_jax.cli.subcommands import invite
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.roles import process
from diloco_jax.runtimes.processes import hosts

pytestmark = pytest.mark.integration


class Rows:
  """Counts the rows that it is trained on."""

  def __init__(self, begin, end):
    self.source = sources.Arrays(row=np.arange(begin, end))
    self.trained = collections.Counter()

  def init(self, key):
    return {'w': jnp.zeros(4)}, {}

  def loss(self, params, state, batch, key, train):
    if train:
      jax.debug.callback(
        lambda x: self.trained.update(x.tolist()), batch['row']
      )
    return jnp.mean((params['w'] - 1) ** 2), (state, {})

  def batches(self, split, lease):
    if split == 'test':
      return iter([{'row': np.arange(4)}])
    return samples.Batches(self.source, 4, lease, 0)

  def inner_optimizer(self, options):
    return optax.sgd(0.1)


class DeclaredRows(Rows):
  def describe_data(self):
    return samples.describe(self.source)


def _config(islands, **settings):
  config = config_lib.default_config()
  config.islands, config.sync.fragments, config.sync.period = islands, 1, 4
  config.metrics.status_port, config.metrics.tensorboard = -1, False
  config.update_from_flattened_dict(settings)
  return config


def _collaborate(config, tasks, folder, monkeypatch, syncers_task=None):
  is_up = threading.Event()
  monkeypatch.setattr(process, 'on_signals', lambda _: is_up.set())
  with futures.ThreadPoolExecutor() as pool:
    syncer = pool.submit(
      launch.serve,
      config_lib.resolve(config),
      folder / 'run',
      syncers_task,
      params={'w': np.zeros(4, np.float32)},
      advertise=f'127.0.0.1:{hosts.free_port("127.0.0.1")}',
    )
    while not is_up.wait(0.1):
      assert not syncer.done(), syncer.result()
    ends = []
    for k, task in enumerate(tasks):
      invite.issue(folder / 'run', f'site {k}', folder / f'{k}.invite')
      ends.append(
        pool.submit(launch.join, invite=folder / f'{k}.invite', task=task)
      )
    assert {x.result() for x in (*ends, syncer)} == {0}


def test_spare_invitations_take_no_rows(tmp_path, monkeypatch):
  task = Rows(0, 200)
  _collaborate(_config(1, steps=50), [task], tmp_path, monkeypatch)
  assert set(task.trained) == set(range(200))


def test_declared_sites_read_their_epochs_and_evaluate(tmp_path, monkeypatch):
  tasks = [DeclaredRows(0, 40), DeclaredRows(40, 64)]
  config = _config(2, **{'data.epochs': 2.0})
  _collaborate(config, tasks, tmp_path, monkeypatch, DeclaredRows(0, 0))
  assert tasks[0].trained + tasks[1].trained == dict.fromkeys(range(64), 2)
  sites = json.loads((tmp_path / 'run/summary.json').read_text())['sites']
  assert [x['rows'] for x in sites] == [40, 24]
  assert all(x['eval_loss'] < x['first_eval_loss'] for x in sites)


def test_a_site_that_has_waited_starts_at_the_current_learning_rate(
  tmp_path, monkeypatch
):
  small = DeclaredRows(160, 168)
  positions = []

  def update(grads, state, params, *, progress, **_):
    jax.debug.callback(lambda x: positions.append(float(x)), progress)
    return jax.tree.map(lambda x: -0.1 * x, grads), state

  small.inner_optimizer = lambda _: optax.GradientTransformationExtraArgs(
    lambda _: (), update
  )
  config = _config(2, **{'data.epochs': 1.0, 'launch.step_floor_ms': 50.0})
  tasks = [DeclaredRows(0, 160), small]
  _collaborate(config, tasks, tmp_path, monkeypatch, DeclaredRows(0, 0))
  first, second = positions[-2:]  # Compilation may run the step too.
  assert 0 < first <= second


def test_epochs_without_a_declaration_are_refused():
  with pytest.raises(errors.UserError, match='describe_data'):
    diloco_jax.run(Rows(0, 48), _config(2, **{'data.epochs': 1.0}), 'virtual')
