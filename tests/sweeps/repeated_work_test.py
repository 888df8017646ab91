"""The runs of a sweep repeat no work, and keep nothing of each other."""

import gc
from unittest import mock
import weakref

import jax
import jax.numpy as jnp
import optax
import pytest

import diloco_jax
from diloco_jax.host import program_cache
from diloco_jax.methods import Method
from diloco_jax.run_dir import RunDir
from tests.host.program_cache_test import lowerings
from tests.sweeps.tune_test import Task

pytestmark = pytest.mark.integration


def _config():
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch, config.sync.period = (
    2,
    8,
    8,
    4,
  )
  return config


def injected(setup, lr=0.01, outer_lr=1.0):
  inner = optax.inject_hyperparams(optax.adam)(lr)
  return Method(inner, optax.sgd(outer_lr, 0.5), setup.period)


@pytest.mark.parametrize('method', [injected, 'fedbuff'])
def test_another_learning_rate_or_seed_lowers_nothing(method, monkeypatch):
  def train(seed, lr):
    config = _config()
    config.seed, config.method_args = seed, {'lr': lr, 'outer_lr': 20 * lr}
    return diloco_jax.run(Task, config, 'virtual', method=method)

  first = train(0, 0.02)
  with lowerings() as lowered:
    second = train(1, 0.03)
  assert lowered == []
  monkeypatch.setattr(program_cache, '_kept', {})
  alone = train(1, 0.03).summary['params_digest']
  assert (
    first.summary['params_digest'] != second.summary['params_digest'] == alone
  )


def test_a_run_traces_init_once_besides_its_record():
  calls = []

  def counting(config):
    task = Task(config)
    init = task.init
    task.init = lambda key: calls.append(key) or init(key)
    return task

  for runs in 1, 2:
    diloco_jax.run(counting, _config(), 'virtual')
    assert len(calls) <= 2 * runs


def test_a_search_keeps_no_task_and_writes_only_what_it_reads(
  tmp_path, monkeypatch
):
  tasks, alive = [], []

  def make_task(config):
    task = Task(config)
    task.cycle, task.table = task, jnp.ones(3)
    tasks.append(weakref.ref(task))
    alive.append((sum(x() is not None for x in tasks), len(jax.live_arrays())))
    return task

  arms = {'a': {'method': injected}}
  monkeypatch.setattr(
    gc, 'get_freeze_count', lambda: 0
  )  # The tests freeze too.
  monkeypatch.setattr(
    gc, 'unfreeze', unfreeze := mock.Mock(gc.unfreeze, wraps=gc.unfreeze)
  )
  diloco_jax.tune(
    _config(), tmp_path, arms=arms, trials=2, seeds=[1], task=make_task
  )
  assert len(alive) > 10
  assert max(alive[6:]) <= max(alive[:6])
  unfreeze.assert_called_once()
  folders = [RunDir(x) for x in (tmp_path / 'runs').iterdir()]
  assert sum(x.model.exists() for x in folders) == 1
  assert sum(x.report.exists() for x in folders) == 1
