"""A comparison marks broken arms, tunes each scenario, and draws what varies."""

import copy
import csv
import errno
import itertools
import re
from unittest import mock

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.errors import UserError
from diloco_jax.methods import Log
from diloco_jax.methods import Method
from diloco_jax.sweeps import figures
from diloco_jax.sweeps import paper
from diloco_jax.sweeps import space
from diloco_jax.sweeps import sweep as sweep_lib
from diloco_jax.sweeps import tables
from diloco_jax.sweeps import trends
from tests.sweeps.tune_test import trained  # noqa: F401

pytestmark = pytest.mark.integration


class Bowl:
  """SGD reaches its minimum in one step at a rate of 1 / curvature."""

  def __init__(self, config):
    self.curvature = config.task_args['curvature']

  def init(self, key):
    return {'w': jnp.ones(2), 'unused': jnp.zeros(2)}, {}

  def loss(self, params, state, batch, key, train):
    error = (params['w'] ** 2).mean() + 0 * batch['x'].sum()
    accuracy = jnp.where(error < 2, 1 / (1 + error), jnp.nan)
    return self.curvature * error + 1, (state, {'accuracy': accuracy})

  def batches(self, split, lease):
    batch = {'x': np.zeros(2, np.float32)}
    return itertools.repeat(batch) if split == 'train' else [batch]


def get_config(steps=2):
  config = diloco_jax.config.default_config()
  config.task, config.task_args = f'{__name__}:Bowl', {'curvature': 1}
  config.islands, config.steps, config.data.batch, config.sync.period = (
    2,
    steps,
    2,
    2,
  )
  config.metrics.tensorboard = False
  return config


@pytest.fixture(autouse=True)
def _only_svg(monkeypatch):
  monkeypatch.setattr(figures, 'SUFFIXES', ('.svg',))


def sgd(setup, lr=1):
  return Method(optax.sgd(lr), optax.sgd(1.0), setup.period)


def steady(setup):
  return sgd(setup, 0.1)


def wobbly(setup):
  """It ends a little above its best loss, as healthy runs do."""
  outer = optax.sgd(lambda count: jnp.where(count < 2, 1.0, -0.05))
  return sgd(setup, 0.2)._replace(outer=outer)


def unstable(setup):
  outer = optax.sgd(lambda count: jnp.where(count < 1, 1.0, 4.0))
  return sgd(setup, 0.5)._replace(outer=outer)


def rejected(setup, lr=0.1):
  return sgd(setup)._replace(inner=optax.adam(lr, eps=0.0))


def test_a_broken_arm_is_marked_and_sets_no_target(tmp_path):
  arms = {
    x.__name__: {'method': x} for x in (steady, wobbly, unstable, rejected)
  }
  arms['searched'] = dict(arms['rejected'])
  arms['rejected']['method_args.lr'] = 0.1
  rows = diloco_jax.tune(
    get_config(8), tmp_path, arms=arms, trials=2, seeds=[1]
  )
  slow, healthy, wild, untrained, searched = rows
  assert [x['flaw'] for x in rows[:3]] == [None, None, 'unstable']
  assert (
    slow['target_loss'] == max(slow['mean'], healthy['mean']) < wild['mean']
  )
  assert slow['time_to_target_s'] and healthy['time_to_target_s']
  assert wild['time_to_target_s'] is None
  assert (untrained['status'], untrained['mean']) == ('untrained', None)
  assert 'merged no update' in searched['error']
  for name in 'table.md', 'table.tex', 'tune.html', 'loss_by_time.svg':
    text = (tmp_path / name).read_text()
    assert 'unstable (unstable' in text and 'untrained' in text, name
  assert ',unstable,' in (tmp_path / 'results.csv').read_text()

  # This run passes the target, and then ends above it.
  rows = diloco_jax.tune(
    get_config(8), tmp_path, arms={'wobbly': arms['wobbly']}, seeds=[1],
    target=healthy['mean'] - 1e-3,
  )  # fmt: skip
  with (tmp_path / 'curves.csv').open() as file:
    assert (
      min(float(x['eval_loss']) for x in csv.DictReader(file))
      < rows[0]['target_loss']
    )
  assert rows[0]['time_to_target_s'] is None


def test_a_sweep_marks_them_too(tmp_path):
  arms = {x.__name__: {'method': x} for x in (rejected, unstable, wobbly)}
  rows = diloco_jax.sweep(get_config(8), tmp_path, arms=arms, baseline=False)
  assert [x['flaw'] for x in rows] == ['untrained', 'unstable', None]
  names = re.findall(
    r'^\| (\w+ ?\(?\w*\)?) \|', (tmp_path / 'sweep_table.md').read_text(), re.M
  )
  assert names[1:] == ['wobbly', 'unstable (unstable)', 'rejected (untrained)']
  assert 'rejected (untrained)' in (tmp_path / 'loss_by_time.svg').read_text()


def explosive(setup):
  """It diverges before its first evaluation, and then improves a little."""
  rate = optax.piecewise_constant_schedule(10.0, {2: 1e-3})
  return sgd(setup)._replace(inner=optax.sgd(rate))


def test_an_early_divergence_is_marked_although_the_loss_then_falls(tmp_path):
  config = get_config(24)
  (row,) = diloco_jax.sweep(config, tmp_path, method=explosive, baseline=False)
  with (tmp_path / 'curves.csv').open() as file:
    losses = [float(x['eval_loss']) for x in csv.DictReader(file)]
  assert losses[0] > losses[-1] > 1000
  assert row['flaw'] == 'unstable'


@pytest.mark.extended
def test_an_early_divergence_is_marked_in_a_thinned_curve(tmp_path):
  def method(setup):
    rate = optax.piecewise_constant_schedule(10.0, {2: 1e-4})
    return sgd(setup)._replace(inner=optax.sgd(rate))

  config = get_config(1200)
  config.sync.period = config.metrics.eval_every_steps = 4
  (row,) = diloco_jax.sweep(config, tmp_path, method=method, baseline=False)
  assert row['flaw'] == 'unstable'


class Curriculum(Bowl):
  """Its training batches become much harder."""

  def loss(self, params, state, batch, key, train):
    loss, more = super().loss(params, state, batch, key, train)
    return loss + batch['x'].sum(), more

  def batches(self, split, lease):
    steps = itertools.count() if split == 'train' else [0]
    return ({'x': np.float32([k, lease.lane if k else 0])} for k in steps)


class TowardsHeldOut(Curriculum):
  """Its batches stay easy for a while, and end as hard as the held-out one."""

  def batches(self, split, lease):
    steps = itertools.count(-11) if split == 'train' else [12]
    shard = lease.lane if lease else 0
    return ({'x': np.float32([max(k, 0), shard / 99])} for k in steps)


@pytest.mark.parametrize(
  ('task', 'steps', 'lr'),
  [
    ('Curriculum', 24, 0.1),
    ('Curriculum', 96, 0.01),  # Its loss doubles before the first evaluation.
    ('TowardsHeldOut', 24, 0.1),
  ],
)
def test_a_rising_training_loss_alone_marks_nothing(tmp_path, task, steps, lr):
  config = get_config(steps)
  config.task, config.method_args = f'{__name__}:{task}', {'lr': lr}
  (row,) = diloco_jax.sweep(config, tmp_path, method=sgd, baseline=False)
  assert (
    'the training loss ended'
    in (tmp_path / row['workdir'] / 'summary.json').read_text()
  )
  assert row['flaw'] is None


@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_a_callback_reads_the_outer_state_and_can_keep_its_merges(runtime):
  class Keeping(list):
    def on_merge(self, merge):
      if not self:
        merge.outer_state  # noqa: B018
      self.append(merge)

  config, merges = get_config(4), Keeping()
  config.task = diloco_jax.config.default_config().task
  diloco_jax.run(Bowl, config, runtime, method=heavy, callback=merges)
  first, second = copy.deepcopy(list(merges))[:2]
  assert optax.tree.get(first.outer_state, 'trace')['w'].tolist() == [0.75] * 2
  with pytest.raises(RuntimeError, match='during on_merge'):
    second.outer_state  # noqa: B018


def test_accuracy_is_maximized_and_drawn_despite_a_nan(tmp_path):
  arms = {'a': {'method': sgd, 'method_args.lr': Log(start=4)}}
  (row,) = diloco_jax.tune(
    get_config(),
    tmp_path,
    arms=arms,
    trials=2,
    seeds=[1],
    metric='eval_accuracy',
  )
  assert (row['status'], row['best']) == ('ok', {'method_args.lr': 0.5})
  assert (
    'validation accuracy' in (tmp_path / 'accuracy_by_time.svg').read_text()
  )


def _in_scenarios(folder, **more):
  scenarios = {x: {'task_args.curvature': x} for x in (2, 2.0**1.5, 0.5)}
  arms = {'a': {'method': sgd, 'method_args.lr': Log(start=0.5)}}
  rows = diloco_jax.tune(
    get_config(), folder, arms=arms, scenarios=scenarios, seeds=[1], **more
  )
  return rows, [x['best']['method_args.lr'] for x in rows]


def test_each_scenario_has_its_own_optimum(tmp_path, trained, capsys):  # noqa: F811
  with mock.patch('diloco_jax.sweeps.search.CONFIRMED', 1):
    kept, rates = _in_scenarios(tmp_path, each_scenario=False)
    assert rates == [0.5] * 3
    trained.clear()
    assert _in_scenarios(tmp_path)[0] == kept and not trained
    # Version 0.10.0 wrote no such column.
    table = tmp_path / 'table.csv'
    table.write_text(table.read_text().replace('tuned_in', 'other'))
    assert _in_scenarios(tmp_path, trials=1)[1] == rates and not trained
    assert 'each_scenario=True' in capsys.readouterr().out

    rows, rates = _in_scenarios(tmp_path, each_scenario=True)
    assert rates == [0.5, 0.3536, 2.0] and all(x['bracketed'] for x in rows)
    out, err = capsys.readouterr()
    assert (
      len(re.findall(r'^\[', out, re.M)) == len(trained)
      and len(err.splitlines()) <= 3
    )
    # The last search has begun at the winner before it.
    first = next(x for x in trained if x.task_args['curvature'] == 0.5)
    assert first.method_args['lr'] == 0.3536
    trained.clear()
    assert _in_scenarios(tmp_path)[0] == rows and not trained
  file = {}
  exec((tmp_path / 'best_arms.py').read_text(), file)
  assert file['get_arms']()['a']['method_args.lr'] == 0.5
  assert file['get_arms'](0.5)['a']['method_args.lr'] == 2.0
  assert (tmp_path / 'loss_by_task_args_curvature.svg').exists()


def counted(setup, count: int = 4, lr=1):
  return sgd(setup, lr / count)


@pytest.mark.parametrize(
  ('settings', 'whole'),
  [
    ({}, []),
    ({'task_args.curvature': Log(), 'method_args.lr': Log(start=2)}, []),
    (
      {'method_args.count': Log(), 'sync.period': Log()},
      ['method_args.count', 'sync.period'],
    ),
    ({'task_args.curvature': Log(whole=True)}, ['task_args.curvature']),
  ],
)
def test_only_a_declaration_makes_a_search_whole(settings, whole):
  config = get_config()
  config.method = f'{__name__}:counted'
  axes = space.of('a', settings, diloco_jax.config.resolve(config)).axes
  assert [x.path for x in axes if x.unit > 1] == whole


class Momentum:
  def __init__(self, config):
    pass

  def on_merge(self, merge):
    (trace,) = optax.tree.get(merge.outer_state, 'trace')['w'][:1]
    return {'momentum': trace}

  def on_evaluation(self, step, params, state):
    return {'worst': 1, **{f'client_{k}': 2 for k in range(5)}}


def heavy(setup):
  return Method(optax.sgd(0.5), optax.sgd(1.0, 0.5), setup.period)


def test_a_sweep_draws_its_number_and_those_of_a_callback(tmp_path):
  config = get_config(4)
  config.sync.fragments = 1
  grid = sweep_lib.parse_grid(config, ['task_args.curvature=1,0.5'])
  with mock.patch.object(trends, 'write', wraps=trends.write) as drawn:
    rows = diloco_jax.sweep(
      config, tmp_path, grid=grid, method=heavy, callback=Momentum
    )
  parallel, own = rows[:2], rows[2:]
  # The first merge moves the weights from 1 to 0.25, and the second has 0.1875.
  assert own[0]['merge_momentum'] == pytest.approx(0.5 * 0.75 + 0.1875)
  assert drawn.call_args.args[2] == {
    name: {1: [x[0]['eval_loss']], 0.5: [x[1]['eval_loss']]}
    for name, x in (('islands', own), ('data parallelism', parallel))
  }
  assert 'held-out worst' in (tmp_path / 'sweep_table.md').read_text()
  for name in 'worst', 'merge_momentum':
    assert 'curvature=0.5' in (tmp_path / f'{name}_by_time.svg').read_text()


def test_an_unlimited_link_is_the_fastest(tmp_path):
  lines = {'a': {0: [1.0], 10: [3.0, 4.0], 100: [2.0]}}
  text = trends.write(
    tmp_path, 'launch.bandwidth_mbps', lines, 'eval_loss', 'loss'
  )
  assert re.findall('<!-- (10|100|unlimited) -->', text) == [
    'unlimited',
    '10',
    '100',
  ]
  assert trends._places('launch.bandwidth_mbps', [0, 10, 100])[0][0] > 100


def test_neither_call_replaces_the_tables_of_the_other(tmp_path):
  call = {'arms': {'a': {'method': steady}}, 'seeds': [1]}
  for first, second in itertools.permutations(
    [diloco_jax.sweep, diloco_jax.tune]
  ):
    first(get_config(), folder := tmp_path / first.__name__, **call)
    before = (folder / 'results.csv').read_text()
    with pytest.raises(
      UserError, match=f'`{first.__name__}`.*another directory'
    ):
      second(get_config(), folder, **call)
    assert (folder / 'results.csv').read_text() == before


def test_a_full_disk_is_named(tmp_path):
  full = OSError(errno.ENOSPC, 'No space left on device')
  with (
    mock.patch.object(paper, 'write', side_effect=full),
    pytest.raises(UserError, match=r'No space.*repeat'),
  ):
    diloco_jax.tune(
      get_config(), tmp_path, arms={'a': {'method': steady}}, seeds=[1]
    )


def test_an_overflowing_outer_step_is_a_runtime_error():
  def overflowing(setup):
    return sgd(setup, 0.5)._replace(outer=optax.chain(*[optax.scale(1e30)] * 2))

  # The config names this very factory.
  with pytest.raises(RuntimeError, match=r'NaN or infinity|not finite'):
    diloco_jax.run(Bowl, get_config(), 'virtual', method=overflowing)


def test_no_text_in_a_csv_file_is_a_formula(tmp_path):
  cells = ['=a', '+a', '-a', '@a', -1.5]
  tables.write_csv(tmp_path / 'a.csv', [{'x': x} for x in cells])
  assert (tmp_path / 'a.csv').read_text().split() == [
    'x',
    "'=a",
    "'+a",
    "'-a",
    "'@a",
    '-1.5',
  ]
