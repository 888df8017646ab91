"""The asynchronous methods against NumPy, and what an outer optimizer is told."""

import doctest
import itertools
import pathlib
import subprocess
import sys
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax import main
from diloco_jax import methods
from diloco_jax.chaos import plan
from diloco_jax.chaos.plan import Fault
from diloco_jax.config import schema
from diloco_jax.errors import UserError
from diloco_jax.host import host_memory
from diloco_jax.methods import common
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.event_log.tape import read_tape
from tests.comparisons import regression
from tests.methods import asynchronous_equations as equations

pytestmark = pytest.mark.integration
RATE = 0.02
TARGETS = np.random.default_rng(0).normal(size=(6, 16)).astype(np.float32)
SMALL = {'islands': 3, 'steps': 48, 'sync.period': 4, 'data.batch': 4}
UNEQUAL = {
  'launch.unequal': '1.launch.speed=0.6,2.launch.speed=0.23,1.data.batch=8'
}
FAULTS = Fault(14.0, plan.JOIN_LATE, 4), Fault(30.0, plan.CRASH_ISLAND, 0, 8.0)


class Quadratic:
  """Each island has its own optimum."""

  def __init__(self, config):
    self.rows = config.data.batch

  def init(self, key):
    return {'w': jnp.zeros(16)}, {}

  def loss(self, params, state, batch, key, train):
    return 1 + jnp.sum((params['w'] - batch['x'].mean(0)) ** 2) / 2, (state, {})

  def batches(self, split, lease):
    if split != 'train':
      return [{'x': TARGETS[:4]}]
    return itertools.repeat({'x': np.stack([TARGETS[lease.lane]] * self.rows)})


class Recorder(list):
  def on_merge(self, merge):
    self.append(merge)


def train(settings, faults=(), folder=None, runtime='virtual', **objects):
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(SMALL | {'mesh.data': 1} | settings)
  config.chaos = regression.config_of({}, faults, folder).chaos
  merges = Recorder()
  result = diloco_jax.run(
    Quadratic,
    config,
    runtime,
    inner_optimizer=optax.sgd(RATE),
    callback=merges,
    **objects,
  )
  lines = [x for x in result.tape if x['kind'] == 'merge'][-len(merges) :]
  return result, list(zip(merges, lines, strict=True))


def sent_in(merge, line):
  return [
    equations.Sent(x[0], np.float64(delta['w']), None, age, x[3], x[4])
    for x, delta, age in zip(
      line['inputs'], merge.deltas, merge.staleness, strict=True
    )
  ]


def reference(name, **values):
  values = common.hyperparameters(methods.METHODS[name]) | values
  del values['lr']
  return equations.RULES[name](SMALL['islands'], **values)


@pytest.mark.parametrize(
  ('name', 'values'),
  [
    ('fedasync', {}),
    ('fedbuff', {'buffer': 2}),
    ('delayed_nesterov', {}),
    ('cgad', {'cutoff': 6.0}),
  ],
)
def test_rules_for_single_arrivals(tmp_path, name, values):
  """NumPy also takes the inner steps, from the version that the staleness names."""
  settings = UNEQUAL | {'sync.islands_max': 5, 'method_args': values}
  result, merges = train(settings, FAULTS, tmp_path, method=name)
  rule, history, steps = reference(name, **values), [np.zeros(16)], set()
  for merge, line in merges:
    sent, theta = sent_in(merge, line), history[-1]
    anchors = [history[-1 - x.staleness] for x in sent]
    deltas = [
      (1 - (1 - RATE) ** x.steps) * (a - TARGETS[x.island])
      for x, a in zip(sent, anchors, strict=True)
    ]
    weights = [x.tokens**2 / x.steps for x in sent]
    mean = {
      'delta': np.average(deltas, 0, weights),
      'anchor': np.average(anchors, 0, weights),
    }
    for k, x in enumerate(sent):
      theta = rule.step(theta, [x._replace(staleness=x.staleness + k, **mean)])
    is_last = name == 'fedbuff' and line['global_step'] == SMALL['steps']
    if is_last:  # Unlike the paper, it applies a buffer that is not full.
      theta = theta - rule.lr * sum(rule.waiting) / rule.size
    np.testing.assert_allclose(merge.params['w'], theta, atol=2e-5)
    if is_last:
      break
    history.append(theta)
    steps |= {x.steps for x in sent if not line['drain']}
  assert steps >= {1, 2} if name == 'delayed_nesterov' else steps == {4}
  assert [x['island'] for x in result.summary['contributions']] == [0, 1, 2, 4]
  ages = [x.staleness for y in merges for x in sent_in(*y) if x.island == 2]
  row = result.summary['contributions'][2]
  assert (row['staleness_mean'], row['staleness_max']) == (
    np.mean(ages),
    max(ages),
  )
  logged = {x.get('staleness/island_2') for x in result.history['syncer']} - {
    None
  }
  assert logged and logged <= set(ages)


class DecoupledDiloco:
  momentum = 0.0

  def step(self, theta, sent):
    weights = [x.tokens**2 / x.steps for x in sent]
    norms = np.linalg.norm([x.delta for x in sent], axis=1)
    direction = np.average([x.delta for x in sent] / norms[:, None], 0, weights)
    delta = (
      np.average(norms, 0, weights) * direction / np.linalg.norm(direction)
    )
    values = common.hyperparameters(methods.METHODS['decoupled_diloco'])
    self.momentum = values['outer_momentum'] * self.momentum + delta
    return theta - values['outer_lr'] * (
      delta + values['outer_momentum'] * self.momentum
    )


def follow(rule, merges):
  theta = np.zeros(16)
  for merge, line in merges:
    theta = rule.step(theta, sent_in(merge, line))
    np.testing.assert_allclose(merge.params['w'], theta, atol=2e-5)


@pytest.mark.parametrize('name', ['fednova', 'fedstale', 'decoupled_diloco'])
def test_rules_for_rounds(tmp_path, name):
  _, merges = train(
    UNEQUAL | {'sync.islands_max': 5}, FAULTS, tmp_path, method=name
  )
  assert len({len(x.islands) for x, _ in merges}) > 1
  follow(
    reference(name) if name in equations.RULES else DecoupledDiloco(), merges
  )


@pytest.mark.parametrize('how', ['branch', 'resume'])
def test_the_rows_survive_with_more_islands(tmp_path, how):
  runtime = 'virtual' if how == 'branch' else 'threads'
  settings = {'method': 'fedstale', 'steps': 12, 'launch.step_floor_ms': 20.0}
  _, first = train(settings, runtime=runtime, workdir=tmp_path / 'resume')
  settings |= {'steps': 24, 'sync.islands_max': 5}
  if how == 'branch':
    settings['branch_from'] = str(tmp_path / 'resume')
  else:
    settings |= {'launch.unequal': '2.launch.speed=0.1'}
  faults = [Fault(0.1, plan.CRASH_ISLAND, 1, how='never')] * (how == 'branch')
  settings['sync.limits.start_timeout_s'] = 5.0
  _, second = train(settings, faults, tmp_path, runtime, workdir=tmp_path / how)
  assert any(len(x.islands) < 3 for x, _ in second)
  follow(reference('fedstale'), first + second)


@pytest.mark.parametrize('is_disturbed', [False, True])
def test_elastic_data_parallelism_is_one_optax_loop(tmp_path, is_disturbed):
  settings = SMALL | (UNEQUAL | {'sync.islands_max': 5} if is_disturbed else {})
  config, merges = (
    regression.config_of(settings, FAULTS * is_disturbed, tmp_path),
    Recorder(),
  )
  result = diloco_jax.run(
    Quadratic, config, 'virtual', method='parallel_elastic', callback=merges
  )
  tx = common.clipped(common.adamw(methods.Setup(3, 48, 4), 0.02))
  history = [jnp.zeros(16)]
  state = tx.init(history[0])
  for merge in merges:
    rows = [8 if is_disturbed and k == 1 else 4 for k in merge.islands]
    grads = [
      history[-1 - age] - TARGETS[k]
      for k, age in zip(merge.islands, merge.staleness, strict=True)
    ]
    updates, state = tx.update(
      np.float32(np.average(grads, 0, rows)), state, history[-1]
    )
    history.append(history[-1] + updates)
  assert len(merges) == 48
  assert is_disturbed or all(x.staleness == [0, 0, 0] for x in merges)
  np.testing.assert_allclose(result.params['w'], history[-1], atol=2e-5)


def stateless(update):
  return optax.GradientTransformationExtraArgs(lambda params: (), update)


@pytest.mark.parametrize('runtime', ['virtual', 'threads', 'one_program'])
def test_progress_is_that_of_the_last_inner_step(runtime):
  def update(updates, state, params=None, *, progress):
    return {'w': progress - params['w']}, state

  _, merges = train(
    {'preset': 'diloco', 'steps': 10},
    runtime=runtime,
    outer_optimizer=stateless(update),
  )
  assert [x.params['w'][0] for x, _ in merges] == pytest.approx([0.3, 0.7, 0.9])


def test_a_mistake_is_not_taken_for_a_refused_argument():
  def update(updates, state, params=None, *, contributions=None, **extra):
    if contributions is not None:
      contributions.weights + jnp.zeros(7)
    return updates, state

  with pytest.raises(TypeError, match='incompatible shapes'):
    algorithm.diloco(optax.sgd(1.0), stateless(update), 1).init(jnp.zeros(3))


def test_rows_that_cannot_fit_are_refused(monkeypatch):
  monkeypatch.setattr(host_memory, 'total_bytes', lambda: 60_000)
  with pytest.raises(UserError, match=r'sync\.islands_max'):
    train({'sync.islands_max': 1000}, method='fedstale')
  for name, rows in ('fedstale', 3), ('fedbuff', 1000):
    assert train({'sync.islands_max': rows, 'steps': 4}, method=name)[1]


def _by_merges(options):
  return optax.sgd(optax.linear_schedule(1.0, 0.0, options.total_merges))


@pytest.mark.parametrize(
  ('text', 'settings', 'advice', 'objects'),
  [
    (
      'sync.guards=false',
      UNEQUAL | {'sync.merge': 'mean'},
      {'sync.guards': False},
      {},
    ),
    (
      'sync.staleness_power',
      {'preset': 'async_diloco'},
      {'sync.staleness_power': 0.0},
      {},
    ),
    (
      'total_merges=12',
      UNEQUAL,
      {'launch.unequal': ''},
      {'outer_optimizer': _by_merges},
    ),
    (
      'starts again',
      {'faults': True},
      {'sync.limits.momentum_merges_max': 9},
      {},
    ),
    ('starts again', {'faults': True}, {'checkpoint.every_s': 2.0}, {}),
  ],
)
def test_each_surprise_is_told_once(
  tmp_path, capfd, text, settings, advice, objects
):
  settings = dict(settings)
  faults = [Fault(47.0, plan.CRASH_SYNCER, plan.SYNCER, 2.0)] * settings.pop(
    'faults', False
  )
  objects = {'outer_optimizer': optax.sgd(0.5, 0.5)} | objects
  for own, count in (settings, 1), (settings | advice, 0):
    train(own, faults, tmp_path, **objects)
    assert ''.join(capfd.readouterr()).count(text) == count


def test_the_schema_names_all_methods():
  assert tuple(methods.METHODS) == schema.METHODS


def test_released_tuples_keep_their_length():
  assert tuple(methods.Setup(2, 3, 4).with_rows(9)) == (2, 3, 4)
  assert len(train({'steps': 4})[1][0][0]) == 6


def test_a_sweep_tells_functions_of_one_name_apart(tmp_path, capfd):
  def arm(rate):
    return {
      'method': lambda setup: methods.Method(optax.sgd(rate), optax.sgd(1.0), 2)
    }

  config, losses = regression.config_of({'steps': 4, 'islands': 2}), []
  for rate in (0.1, 0.2):
    arms = {'a': arm(0.01), 'b': arm(rate)}
    rows = diloco_jax.sweep(
      config, tmp_path, arms=arms, task=Quadratic, baseline=False
    )
    losses += [x['eval_loss'] for x in rows]
  assert len(set(losses)) == 3
  assert '1 of 2 runs are finished' in ''.join(capfd.readouterr())
  assert (
    diloco_jax.load(tmp_path / rows[0]['workdir'], Quadratic).params['w'].any()
  )


def in_processes(folder, *flags):
  (folder / 'config.py').write_text(
    'from tests.comparisons import regression\n'
    "get_config = lambda: regression.config_of({'islands': 2, 'sync.period': 4})\n"
  )
  flags = (
    'task=tests.comparisons.regression:Task',
    'launch.step_floor_ms=20',
    *flags,
  )
  words = (
    f'--config={folder}/config.py',
    f'--workdir={folder}/run',
    *(f'--config.{x}' for x in flags),
  )
  subprocess.run(
    [sys.executable, '-m', 'diloco_jax', 'train', *words],
    check=True,
    timeout=400,
  )
  return diloco_jax.load(folder / 'run')


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize(
  'name',
  # One of each kind. All of them are checked against their equations.
  ['elastic', 'fedbuff', 'parallel_elastic', 'parallel_muon', 'sparseloco'],
)
def test_it_trains_from_flags_in_processes(tmp_path, name):
  # The task always has eight rows, which data parallelism shares among its workers.
  rows = 4 if name in ('parallel_adamw', 'parallel_muon') else 8
  flags = [f'method={name}', 'steps=100', f'data.batch={rows}']
  if name == 'elastic':
    with mock.patch('absl.logging.log_first_n') as advice:
      methods.METHODS[name](methods.Setup(islands=2))
    flags.append(advice.call_args.args[1].split()[-1])
  model = in_processes(tmp_path, *flags)
  batch = regression.batch_of(99, rows=256)
  loss, _ = model.task.loss(model.params, {}, batch, jax.random.key(0), False)
  assert loss < 0.7 * np.mean(batch['y'] ** 2)


@pytest.mark.slow
@pytest.mark.extended
def test_fedstale_merges_nothing_twice_after_kills(tmp_path):
  faults = (
    Fault(2.0, plan.CRASH_ISLAND, 1),
    Fault(8.0, plan.CRASH_SYNCER, plan.SYNCER),
  )
  chaos = regression.config_of({}, faults, tmp_path).chaos
  in_processes(
    tmp_path,
    'method=fedstale',
    'steps=900',
    f'chaos={chaos}',
    'checkpoint.every_s=2',
    'metrics.tape_payloads=true',
  )
  tape = read_tape(RunDir(tmp_path / 'run').syncer_tape, events=False)
  kept = []
  for line in tape:
    if line['kind'] == 'recovered':
      del kept[line['parents'][0][1] :]
    elif line['kind'] == 'merge':
      kept.append(line)
  steps = [
    (*x[:2], x[6] - k) for y in kept for x in y['inputs'] for k in range(x[3])
  ]
  assert len(steps) == len(set(steps)) >= 1800
  assert kept[-1]['version'][0] == 2 and any(x[:2] == (1, 2) for x in steps)
  flag = '--config.task=tests.comparisons.regression:Task'
  assert main.main(['', 'replay', f'--workdir={tmp_path}/run', flag]) == 0


def test_the_tutorial_runs():
  page = pathlib.Path(__file__).parents[2] / 'docs/asynchronous.md'
  text, names = page.read_text('utf-8'), {}
  exec(text.split('```python')[1].partition('```')[0], names)
  text = text.replace('```', '\n')
  test = doctest.DocTestParser().get_doctest(text, names, page.name, None, 0)
  assert doctest.DocTestRunner().run(test) == (0, 7)


def test_the_order_of_precedence():
  def resolve(flags=(), **values):
    settings = {'method': 'fedbuff', 'sync.download': 'int4'} | values
    return diloco_jax.config.resolve(
      regression.config_of(settings), flags=flags
    )

  sync = resolve().sync
  assert (sync.download, sync.guards, sync.staleness_power, sync.dylu_min) == (
    'f32',
    False,
    0,
    0,
  )
  assert resolve(['sync.download']).sync.download == 'int4'
  assert resolve(method_overrides='preset').sync.adopt == 'rebase'
  for cause, arguments in {
    'use method_args': {'flags': ['inner.lr']},
    'lr, outer_lr, buffer': {'method_args': {'rate': 1}},
    'a method for them': {'method': '', 'method_args': {'lr': 1}},
    'collectives': {'method': 'scaffold'},
  }.items():
    with pytest.raises(UserError, match=cause):
      resolve(**arguments)


@pytest.mark.parametrize('name', ['demo', 'sparseloco'])
def test_a_value_is_averaged_over_its_senders(name):
  method = methods.METHODS[name](methods.Setup())
  dense = {
    'w': np.random.default_rng(0).normal(size=(32, 88)).astype(np.float32)
  }
  sent = algorithm.decode(algorithm.encode(dense, method.upload))
  messages = [optax.tree.scale(x, sent) for x in (0.0, 1.0, 3.0)]
  np.testing.assert_allclose(
    method.merge(messages, jnp.ones(3))['w'], 2 * sent['w'], atol=1e-5
  )
