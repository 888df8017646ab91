"""A sweep's results belong to their code, and hold what a paper needs."""

import csv
import importlib
import itertools
import json
import os
import pathlib
import re
import subprocess
import sys

import nbclient
import nbformat
import numpy as np
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.runs.identity import record
from diloco_jax.sweeps import design
from tests import releases
from tests.comparisons import regression

pytestmark = pytest.mark.integration
SMALL = {'islands': 2, 'steps': 24, 'sync.period': 2, 'sync.fragments': 1}


def sweep(folder, settings=(), faults=(), **arguments):
  config = regression.config_of(SMALL | dict(settings), faults, folder)
  return diloco_jax.sweep(config, folder, task=regression.Task(), **arguments)


def test_curves_metrics_and_figures(tmp_path, capfd):
  rows = sweep(tmp_path, grid={'sync.staleness_max': [5, 6]}, seeds=[0, 1])
  assert 'All values of sync.staleness_max give the same' in ''.join(
    capfd.readouterr()
  )
  curves = list(
    csv.DictReader((tmp_path / 'curves.csv').read_text().splitlines())
  )
  for row in rows:
    own = [
      x
      for x in curves
      if (x['arm'], int(x['seed'])) == (row['arm'], row['seed'])
    ]
    assert len({x['eval_loss'] for x in own}) >= 12
    for key in ('eval_loss', 'eval_mae', 'bytes_up', 'tokens_trained'):
      assert float(own[-1][key]) == pytest.approx(row[key], rel=0.01)
    assert int(own[5]['step']) == 12
    assert int(own[5]['tokens_trained']) == pytest.approx(12 * 16, abs=16)
    assert row['tokens_merged'] == row['tokens_trained']
  assert '<svg' in (tmp_path / 'loss_by_time.svg').read_text()
  # Three arms have a band in two figures of the loss, and in two of their own metric.
  assert (tmp_path / 'sweep.html').read_text().count('opacity:0.2"') == 12


def test_an_unfinished_baseline_gives_no_gap(tmp_path, capfd):
  faults = [plan.Fault(9.0, plan.CRASH_ISLAND, 1, how='never')]
  for _ in range(2):
    rows = sweep(tmp_path, faults=faults)
    assert [(x['status'], x['gap']) for x in rows] == [
      ('unfinished', None),
      ('ok', None),
    ]
  assert '1 of 1 baselines are finished' in ''.join(capfd.readouterr())


def test_the_baseline_has_the_hardware_and_the_lazy_settings_of_its_arm():
  config = regression.config_of(
    SMALL | {'launch.unequal': '1.launch.speed=0.5,0.data.batch=16'}
  )
  config.inner.warmup_steps = config.sync.get_ref('period') * 2
  runs = design.runs(config, {'sync.period': [2, 4]}, {}, [0], baseline=True)
  baselines = [x.config for x in runs if x.is_added]
  assert [x.inner.warmup_steps for x in baselines] == [4, 8]
  assert {x.launch.unequal for x in baselines} == {'1.launch.speed=0.5'}


def test_a_data_parallel_arm_gets_all_devices_unless_it_chooses():
  config = regression.config_of(SMALL)
  config.data.batch = config.mesh.get_ref('data') * 8
  arms = {
    'islands': {'method': 'fedbuff'},
    'method': {'method': 'parallel_adamw'},
    'preset': {'preset': 'data_parallel'},
    'chosen': {'method': 'parallel_adamw', 'mesh.data': 1},
    'sharded': {'method': 'parallel_adamw', 'mesh.fsdp': -1},
  }
  runs = design.runs(config, {}, arms, [0], baseline=False)
  found = [
    design.on_all_devices(x, diloco_jax.config.resolve(x.config)) for x in runs
  ]
  assert [x.mesh.data for x in found] == [1, -1, -1, 1, 1]
  assert {x.data.batch for x in found} == {8}


class WithoutRows(regression.Task):
  def batches(self, split, lease):
    return (x | {'c': np.ones(3)} for x in super().batches(split, lease))


class FailingLate(regression.Task):
  def batches(self, split, lease):
    yield from itertools.islice(super().batches(split, lease), 10)
    if split == 'train':
      raise OSError('the store is busy')


def spread_meshes(folder):
  """Returns `mesh.data` of each arm's run, for a task that divides and another."""
  arms = {'a': {}, 'b': {'mesh.data': 2}}
  config = regression.config_of(SMALL | {'method': 'parallel_adamw'})
  found = []
  for name, task, own in (
    ('one', regression.Task, arms),
    ('two', WithoutRows, {}),
  ):
    workdir = pathlib.Path(folder, name)
    rows = diloco_jax.sweep(config, workdir, arms=own, task=task())
    assert {x['status'] for x in rows} == {'ok'}
    # Another release would give all runs other names.
    for run in list(workdir.glob('runs/*')):
      run.rename(run.with_name(run.name[::-1]))
    rows = diloco_jax.sweep(config, workdir, arms=own, task=task())
    assert len(list(workdir.glob('r*/*/config.json'))) == len(rows)
    found += [
      serialization.load(workdir / x['workdir']).mesh.data for x in rows
    ]
  (row,) = diloco_jax.sweep(config, f'{folder}/late', task=FailingLate())
  assert 'the store is busy' in row['error']
  return found


@pytest.mark.slow
@pytest.mark.untimed
def test_an_arm_is_spread_if_its_task_allows_it(tmp_path):
  code = f'import {__name__} as x; print(x.spread_meshes({str(tmp_path)!r}))'
  output = subprocess.check_output(
    [sys.executable, '-c', code],
    cwd=releases.ROOT,
    env=os.environ | {'JAX_NUM_CPU_DEVICES': '4'},
    text=True,
  )
  assert output.splitlines()[-1] == '[-1, 2, 1]'
  assert output.count('keeps mesh.data=1, because it fails on all devices') == 1


def test_one_error_in_reading_the_data_replaces_no_run(tmp_path, monkeypatch):
  (first,) = sweep(tmp_path, baseline=False)
  read, errors = regression.Task.batches, [OSError('the store is busy')]

  def flaky(*arguments):
    if errors:
      raise errors.pop()
    return read(*arguments)

  monkeypatch.setattr(regression.Task, 'batches', flaky)
  with pytest.raises(UserError, match='the store is busy'):
    sweep(tmp_path, baseline=False)
  assert sweep(tmp_path, baseline=False) == [first]
  assert not errors and not (tmp_path / 'replaced').exists()


def test_a_data_parallel_arm_that_had_one_device_is_kept(tmp_path):
  own = {'method': 'parallel_adamw'}
  (then,) = sweep(tmp_path, arms={'arm': own | {'mesh.data': 1}})
  (now,) = sweep(tmp_path, arms={'arm': own})
  assert now['workdir'] == then['workdir']
  assert len(list(tmp_path.glob('r*/seed*'))) == 1


def test_after_an_upgrade_another_trace_is_no_change(tmp_path, capfd):
  (row,) = sweep(tmp_path, baseline=False)
  folder = tmp_path / row['workdir']
  (stage,) = record.read(folder).stages
  stage = stage._replace(parts=stage.parts | {"the task's init": 'another'})
  record.write(folder, record.Record([stage._replace(libraries='other')]))
  with pytest.raises(UserError, match='other libraries'):
    sweep(tmp_path, baseline=False)
  record.write(folder, record.Record([stage]))
  capfd.readouterr()
  sweep(tmp_path, baseline=False)
  assert '0 of 1 runs are finished' in ''.join(capfd.readouterr())


TASK = """
import time
from tests.comparisons import regression
START, LOG, CACHE, GRID = time.time(), [], {}, [1.0]
SHIFT, LATER, FROZEN = {0: 0.0, 1: 0.0}, [0.0], set()

class Task(regression.Task):
  def is_frozen(self, path):
    return path in FROZEN

  def batches(self, split, lease):
    for k, x in enumerate(super().batches(split, lease)):
      if k > 2:
        LOG.append(time.time() - START)
      shift = SHIFT[lease.lane] + LATER[0] * (k > 2) if split == 'train' else 0.0
      yield x | {'y': x['y'] + shift}

def make(config):
  return CACHE.setdefault(config.outer.lr, Task())
"""


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize('kind', ['factory', 'object'])
def test_only_an_edit_of_what_the_task_reads_trains_again(
  tmp_path, monkeypatch, capfd, kind
):
  monkeypatch.syspath_prepend(tmp_path)
  monkeypatch.setattr(sys, 'dont_write_bytecode', True)
  text = TASK

  def losses_after(old='', new=''):
    """Returns the loss of each run that has been trained."""
    nonlocal text
    if old:
      text = text.replace(old, new)
      (tmp_path / 'swept_task.py').write_text(text)
      monkeypatch.delitem(sys.modules, 'swept_task', raising=False)
      importlib.invalidate_caches()
    mine = importlib.import_module('swept_task')
    diloco_jax.sweep(
      regression.config_of(SMALL | {'steps': 8}),
      tmp_path / 'sweep',
      grid={'outer.lr': mine.GRID},
      task=mine.make if kind == 'factory' else mine.Task(),
      baseline=False,
    )
    return re.findall('seed 0: held-out loss (.*)', capfd.readouterr().out)

  first = losses_after('import time', 'import time')
  assert losses_after() == losses_after('import time', 'import time  # A') == []
  edits = ('1: 0.0', '1: 1.0'), ('[0.0]', '[1.0]'), ('set()', "{'v'}")
  found = first + [x for edit in edits for x in losses_after(*edit)]
  assert len(set(found)) == 4
  replaced = sorted(tmp_path.glob('sweep/replaced/*/summary.json'))
  kept = [json.loads(x.read_text())['eval_loss'] for x in replaced]
  assert [f'{x:.4f}' for x in kept] == found[:3]
  assert len(losses_after('{}, [1.0]', '{}, [1.0, 0.5]')) == 1
  assert losses_after() == []


def test_a_factory_gets_its_task_args(tmp_path):
  seen = set()

  def make(config):
    seen.add(config.task_args.shift)
    return regression.Task()

  config = regression.config_of(SMALL | {'steps': 4})
  config.task_args = {'shift': 1.0}
  grid = {'task_args.shift': [2.0]}
  rows = diloco_jax.sweep(
    config, tmp_path, grid=grid, task=make, baseline=False
  )
  assert [x['status'] for x in rows] == ['ok'] and seen == {2.0}


@pytest.mark.parametrize('number', [np.float64, np.float32, float])
def test_a_lazy_setting_with_a_numpy_value_follows_the_grid(number):
  config = regression.config_of(SMALL)
  config.outer.lr = config.get_ref('islands').to_float() * number(0.25)
  config.inner.lr = config.outer.get_ref('lr') / 10
  base = diloco_jax.config.conversion.editable(config)
  for grid, rates in (
    ({'islands': [2, 4]}, [0.5, 1.0]),
    ({'outer.lr': [2.0]}, [2]),
  ):
    runs = design.runs(base, grid, {}, [0], baseline=False)
    assert [x.config.outer.lr for x in runs] == rates
    assert [10 * x.config.inner.lr for x in runs] == pytest.approx(rates)


PARTS = """
import jax, numpy as np, optax, diloco_jax
from diloco_jax.algorithm import IslandRule
from tests.comparisons import regression
merge = outer = inner = upload = rule = host = 0.5
scaled = lambda tree, k: jax.tree.map(lambda x: k * x, tree)
class Codec:
  encode = lambda self, x: (x,)
  decode = lambda self, arrays, shape: upload * arrays[0]
def my_merge(deltas, weights): return scaled(deltas[0], merge)
def my_outer(options): return optax.sgd(outer)
def my_inner(options): return optax.sgd(optax.linear_schedule(0.01, inner / 10, 9))
def my_rule(config): return IslandRule(send=lambda delta, state: scaled(delta, rule))
def my_host(deltas, weights):
  return jax.pure_callback(lambda x: jax.tree.map(lambda y: host * np.asarray(y), x), deltas[0], deltas[0])
arms = {
  'merge': {'sync.merge': '__main__:my_merge'},
  'outer': {'outer.rule': '__main__:my_outer'},
  'inner': {'inner.optimizer': '__main__:my_inner'},
  'upload': {'sync.upload': '__main__:Codec'},
  'rule': {'sync.island_rule': '__main__:my_rule', 'sync.adopt': 'rebase'},
  'host': {'sync.merge': '__main__:my_host'},
}
config = regression.config_of({'islands': 2, 'steps': 8, 'sync.period': 2})
config.checkpoint.code_version = '1'  # It stands for the code behind the callback.
"""


@pytest.mark.slow
@pytest.mark.untimed
def test_an_edit_in_a_kernel_trains_exactly_its_arm(tmp_path):
  call = f'diloco_jax.sweep(config, {str(tmp_path)!r}, arms=arms, task=regression.Task(), baseline=False);'

  def trained(*cells):
    book = nbformat.v4.new_notebook(
      cells=[nbformat.v4.new_code_cell(f'{x}\n{call}') for x in cells]
    )
    root = pathlib.Path(__file__).parents[2]
    nbclient.NotebookClient(
      book, resources={'metadata': {'path': root}}
    ).execute()
    texts = [''.join(y.get('text', '') for y in x.outputs) for x in book.cells]
    return [dict(re.findall(r'left\] (\w+), seed 0: (.*)', x)) for x in texts]

  groups = ['merge', 'inner', 'rule'], ['outer', 'upload']
  first, *edited = trained(PARTS, *(' = '.join([*x, '0.9']) for x in groups))
  assert [list(x) for x in edited] == list(groups)
  assert all('loss' in x != first[k] for y in edited for k, x in y.items())
  assert trained('# A comment.' + PARTS.replace('0.5', '0.9')) == [{}]


def test_each_sweep_prints_each_warning_about_its_settings_once(
  tmp_path, capfd
):
  arms = {
    'plain': {'preset': 'data_parallel'},
    'merged': {'preset': 'data_parallel', 'sync.merge': 'rda'},
  }
  for _ in range(2):  # The second call finds the finished runs.
    sweep(tmp_path, arms=arms, seeds=[0, 1], baseline=False)
    found = re.findall('warning: (.*) no effect', capfd.readouterr().err)
    assert ['sync.merge' in x for x in found] == [False, True]
  config = regression.config_of(SMALL | arms['plain'])
  for _ in range(2):
    diloco_jax.config.resolve(config)
    assert found[0] in capfd.readouterr().err
