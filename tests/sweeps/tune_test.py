"""`tune` chooses honestly, and repeats nothing."""

import json
import os
import re
import signal
import subprocess
import sys
from unittest import mock

import optax
import pytest

import diloco_jax
from diloco_jax.errors import UserError
from diloco_jax.methods import GALLERY
from diloco_jax.methods import Log
from diloco_jax.methods import Method
from diloco_jax.methods import Momentum
from diloco_jax.run_dir import RunDir
from diloco_jax.runtimes import running
from diloco_jax.sweeps import earlier_runs
from tests import releases
from tests.own_tasks import kinds

pytestmark = pytest.mark.integration


class Task:
  """A regression whose training data depends on the seed."""

  def __init__(self, config):
    self._plain, self._seed = kinds.Plain(config), config.seed
    self.init = self._plain.init

  def loss(self, *arguments):
    loss, (state, _) = self._plain.loss(*arguments)
    return loss, (state, {'error': loss})

  def batch(self, shard, number):
    return kinds.examples(3 * shard, 1000 * self._seed + number, 8)

  def batches(self, split, lease):
    if split != 'train':
      return iter([kinds.examples(99, 0, 64)])
    return (self.batch(lease.lane, k) for k in range(lease.begin // 8, 10**6))


def sgd(setup, lr=0.01):
  return Method(optax.sgd(lr), optax.sgd(1.0), setup.period)


def fixed(setup, rate=0.1):
  return sgd(setup, rate)


def wrapped(setup, outer_lr=0.5):
  return GALLERY['muloco'](setup, outer_lr=outer_lr)


def get_config(task=Task):
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict({
    'task': f'{__name__}:{task.__name__}', 'islands': 2, 'steps': 8,
    'data.batch': 8, 'sync.period': 4, 'metrics.tensorboard': False,
    'metrics.eval_every_steps': 4,
  })  # fmt: skip
  return config


@pytest.fixture
def trained(monkeypatch):
  """Lists the config of each run that is trained."""
  found, run = [], running.run_for

  def noting(caller, task, config, *more):
    found.append(config)
    return run(caller, task, config, *more)

  monkeypatch.setattr(running, 'run_for', noting)
  return found


def test_it_tunes_reports_and_extends(tmp_path, trained, capsys):
  def tune(**more):
    arms = {'far': {'method': sgd}, 'as is': {'method': fixed}}
    scenarios = {'equal': {}, 'slow': {'launch.unequal': '1.launch.speed=0.5'}}
    trained.clear()
    return diloco_jax.tune(
      get_config(),
      tmp_path,
      arms=arms,
      scenarios=scenarios,
      each_scenario=False,
      **more,
    )

  rows = tune(trials=3, seeds=[0])
  assert 'far: method_args.lr from 0.01' in capsys.readouterr().out
  found = {(x['arm'], x['scenario']): x for x in rows}
  assert len(found) == 4
  assert found['far', 'slow']['best'] == {'method_args.lr': 0.02}
  assert found['far', 'slow']['bracketed'] is False
  assert found['as is', 'equal']['bracketed'] is None
  trials = [x for x in trained if x.metrics.brief]
  assert len(trials) == 3 + 3 * 2 and len(trained) == len(trials) + 4
  assert not any(x.seed == 0 or x.launch.unequal for x in trials)
  assert len(list(tmp_path.glob('runs/*/model'))) == 4

  assert tune(trials=3, seeds=[0]) == rows and not trained
  tune(trials=3, seeds=[0, 1])
  assert [x.seed for x in trained] == [1] * 4
  best = tune(trials=12, seeds=[0])[0]
  assert best['bracketed'] and 0.1 < best['best']['method_args.lr'] < 0.5
  assert not any(x in trials for x in trained)


class Uneven(Task):
  """Its first held-out batch is much easier than its second."""

  def batches(self, split, lease):
    if split == 'train':
      return super().batches(split, lease)
    batch = kinds.examples(99, 0, 8)
    return iter([{k: 0 * x for k, x in batch.items()}, batch])


def test_the_target_and_the_table_share_their_held_out_rows(tmp_path):
  config = get_config(Uneven)
  config.metrics.eval_tokens = 8
  arms = {'slow': {'method': sgd, 'method_args.lr': 0.01}}
  scenarios = {str(x): {'metrics.final_eval_tokens': x} for x in (8, 0)}
  _, row = diloco_jax.tune(
    config, tmp_path, arms=arms, scenarios=scenarios, seeds=[1]
  )
  assert row['target_loss'] == pytest.approx(row['mean'], rel=1e-5)


def test_a_lazy_sample_is_shared_too(tmp_path):
  config = get_config(Uneven)
  config.metrics.eval_tokens = 4
  config.metrics.final_eval_tokens = config.metrics.get_ref('eval_tokens') * 2
  arms = {'a': {'method': fixed}}
  (row,) = diloco_jax.tune(config, tmp_path, arms=arms, seeds=[1])
  assert row['target_loss'] == pytest.approx(row['mean'], rel=1e-5)


def deaf(setup, lr=0.01, outer_lr=1.0):
  return sgd(setup, lr)


def test_a_value_without_effect_is_named(tmp_path):
  arms = {'a': {'method': deaf, 'method_args.lr': Log(start=0.25)}}
  diloco_jax.tune(get_config(), tmp_path, arms=arms, trials=5, seeds=[1])
  text = (tmp_path / 'table.md').read_text().replace('\\', '')
  assert re.findall(r'(\w+) changed the result of no', text) == ['outer_lr']


def test_an_interrupted_retrain_leaves_no_earlier_run(tmp_path, trained):
  def tune(**more):
    trained.clear()
    arms = {'as is': {'method': fixed}}
    diloco_jax.tune(get_config(), tmp_path, arms=arms, seeds=[1, 2], **more)

  tune()
  with (
    mock.patch.object(earlier_runs, 'continued', side_effect=KeyboardInterrupt),
    pytest.raises(KeyboardInterrupt),
  ):
    tune(retrain=True)
  tune()
  assert len(trained) == 2


def test_a_diverged_trial_is_the_worst_and_is_not_repeated(tmp_path, trained):
  arms = {'wild': {'method': sgd, 'method_args.lr': Log(start=2.0**9)}}
  config = get_config()
  config.steps = 48
  call = dict(arms=arms, trials=5, seeds=[1])
  (row,) = diloco_jax.tune(config, tmp_path, **call)
  assert row['status'] == 'ok' and row['best']['method_args.lr'] < 1
  assert 'diverged' in (tmp_path / 'trials.csv').read_text()
  trained.clear()
  assert diloco_jax.tune(config, tmp_path, **call) == [row] and not trained
  arms = {'wild': {'method': sgd, 'method_args.lr': 2.0**9}}
  for _ in range(2):
    (run,) = diloco_jax.sweep(
      config, tmp_path / 'sweep', arms=arms, baseline=False
    )
  assert run['status'] == 'failed' and len(trained) == 2


class Unlucky(Task):
  """The seed 2 has corrupt data."""

  def batch(self, shard, number):
    batch = super().batch(shard, number)
    return batch | {'y': batch['y'] * (float('nan') if self._seed == 2 else 1)}


def test_a_diverged_final_seed_stays_in_its_row(tmp_path):
  config = get_config(Unlucky)
  config.steps = 48
  arms = {'a': {'method': fixed}}
  (row,) = diloco_jax.tune(config, tmp_path, arms=arms, seeds=[1, 2])
  assert row['status'] == 'diverged'


def broken(setup, lr=0.01):
  def update(*_):
    raise KeyError('a bug')

  inner = optax.GradientTransformation(lambda _: (), update)
  return sgd(setup, lr)._replace(inner=inner)


def test_an_error_stops_only_its_arm(tmp_path, trained, capsys):
  arms = {'broken': {'method': broken}, 'fine': {'method': sgd}}
  rows = diloco_jax.tune(get_config(), tmp_path, arms=arms, trials=1, seeds=[1])
  found = {x['arm']: x for x in rows}
  assert (found['broken']['status'], found['fine']['status']) == (
    'failed',
    'ok',
  )
  assert 'a bug' in found['broken']['error']
  assert 'a bug' in capsys.readouterr().out


class Validated(Task):
  """On the validation split, the untrained model is the best."""

  tuning_split = 'valid'

  def batches(self, split, lease):
    if split != 'valid':
      return super().batches(split, lease)
    return (x | {'y': 0 * x['y']} for x in super().batches(split, lease))


@pytest.mark.parametrize(
  ('task', 'goal', 'best'),
  [
    (Validated, {}, 0.005),
    (Task, {'metric': 'eval_error', 'maximize': True}, 0.005),
    pytest.param(Task, {}, 0.01, marks=pytest.mark.extended),
  ],
)
def test_the_goal_decides(task, goal, best, tmp_path, capsys):
  arms = {'a': {'method': sgd}}
  (row,) = diloco_jax.tune(
    get_config(task), tmp_path, arms=arms, trials=2, seeds=[1], **goal
  )
  assert row['best'] == {'method_args.lr': best}
  out, err = capsys.readouterr()
  assert ('chosen on the reported data' in out) == (task is Task)
  assert ('seed 0: eval_validation_loss' in err + out) == (task is Validated)


def test_a_failed_arm_does_not_hide_the_validation_split(tmp_path):
  arms = {'broken': {'method': broken}, 'fine': {'method': sgd}}
  config = get_config(Validated)
  diloco_jax.tune(config, tmp_path, arms=arms, trials=1, seeds=[1])
  assert 'a separate validation split' in (tmp_path / 'table.md').read_text()


def buggy(setup, lr=0.01):
  return sgd(setup, lr if lr < 0.015 else {}['bug'])


def limited(setup, lr=0.01):
  if lr > 0.015:
    raise ValueError('lr is too high')
  return sgd(setup, lr)


def test_only_a_refused_value_is_a_limit(tmp_path):
  arms = {x.__name__: {'method': x} for x in (buggy, limited)}
  config = get_config()
  config.method_args = {'lr': 0.01}
  bug, limit = diloco_jax.tune(config, tmp_path, arms=arms, trials=3, seeds=[1])
  assert bug['status'] == 'failed' and 'KeyError' in bug['error']
  assert limit['status'] == 'ok' and limit['best']['method_args.lr'] < 0.015


@pytest.mark.parametrize(
  'wrong',
  [
    {'scenarios': {'launch.unequal': '1.launch.speed=0.5'}},
    {'scenarios': [{}]},
    {'arms': ['diloco']},
    {'seeds': 3},
    {'seeds': [1.5]},
    {'seeds': [-1]},
    {'target': '1.0'},
    {'jobs': 0},
    {'seeds': range(10**12)},
    {'maximize': True},
    {'maximize': False, 'metric': 'eval_accuracy'},
    {'metric': 'eval_f1'},
    {'each_scenario': 'no'},
  ],
)
def test_a_wrong_argument_is_refused_before_training(wrong, tmp_path, trained):
  call = {'arms': {'a': {'method': sgd}}} | wrong
  with pytest.raises(UserError, match=next(iter(wrong)).removesuffix('s')):
    diloco_jax.tune(get_config(), tmp_path, **call)
  assert not trained


def test_an_unknown_metric_is_named(tmp_path):
  arms = {'a': {'method': sgd}}
  (row,) = diloco_jax.tune(get_config(), tmp_path, arms=arms, metric='accuracy')
  assert 'no number accuracy, but eval_loss' in row['error']


@pytest.mark.parametrize(
  ('arm', 'plan'),
  [
    ({}, 'inner.lr from 0.006, outer.lr from 1'),
    ({'preset': 'data_parallel'}, 'inner.lr from 0.006'),
    ({'method': wrapped}, 'method_args.outer_lr from 0.5'),
    (
      {'inner.optimizer': 'muon', 'outer.lr': 0.7},
      'inner.muon_lr from 0.02, inner.lr in proportion to inner.muon_lr',
    ),
    (
      {
        'method': 'diloco',
        'method_args.outer_lr': 1.0,
        'method_args.outer_momentum': Momentum(0.5),
        'sync.period': Log(),
      },
      (
        'method_args.lr from 0.01, method_args.outer_momentum from 0.5,'
        ' sync.period from 4 (whole numbers)'
      ),
    ),
  ],
)
def test_it_first_says_what_it_tunes(arm, plan, tmp_path, monkeypatch, capsys):
  monkeypatch.setattr(
    running,
    'run_for',
    lambda *_: signal.default_int_handler(signal.SIGINT, None),
  )
  with pytest.raises(KeyboardInterrupt):
    diloco_jax.tune(get_config(), tmp_path, arms={'a': arm})
  assert capsys.readouterr().out.splitlines()[1] == f'  a: {plan}'


@pytest.mark.parametrize(
  ('arguments', 'named'),
  [
    ({'arms': {}}, 'arms'),
    ({'trials': 0}, 'trials'),
    ({'seeds': [1, 1]}, 'seeds'),
    ({'arms': {'a': {'outer.mometum': Momentum()}}}, 'outer.mometum'),
    ({'arms': {'a': {'outer.momentum': Log()}}}, 'positive start'),
    ({'arms': {'a': {'outer.lr': Log(follows='lr')}}}, 'to follow'),
    ({'scenarios': {'x': {}, 'y': {'inner.lr': 0.1}}}, 'in the scenario y'),
    ({'scenarios': {'x': {}, 'y': {'islands': 0}}}, 'islands'),
  ],
)
def test_bad_input_is_refused_before_any_run(arguments, named, tmp_path):
  with pytest.raises(UserError, match=named):
    diloco_jax.tune(get_config(), tmp_path, **{'arms': {'a': {}}} | arguments)
  assert not list(tmp_path.iterdir())


def _command(folder, *flags):
  (folder / 'config.py').write_text(f'from {__name__} import get_config\n')
  words = [
    *(sys.executable, '-m', 'diloco_jax', 'tune', '--config=config.py'),
    *('--methods=diloco,fedbuff', '--trials=4', '--seeds=1:2', *flags),
  ]
  variables = os.environ | {'PYTHONPATH': str(releases.ROOT)}
  return subprocess.Popen(
    words, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True
  )


def _results(folder):
  """Returns the held-out loss of every run, by its directory."""
  summaries = {x.name: RunDir(x).summary for x in folder.glob('runs/*')}
  losses = {
    k: json.loads(x.read_text())['eval_loss'] for k, x in summaries.items()
  }
  return losses, (folder / 'best_arms.py').read_text().partition('def ')[2]


@pytest.mark.slow
@pytest.mark.untimed
def test_kills_and_jobs_change_no_winner(tmp_path):
  for flags in ['--workdir=whole'], ['--workdir=jobs', '--jobs=2']:
    with _command(tmp_path, *flags) as process:
      process.communicate()
    assert process.returncode == 0
  for runs in 3, 9, 1000:
    with _command(tmp_path, '--workdir=killed') as process:
      for line in process.stdout:
        if line.startswith(f'[{runs}/'):
          process.kill()
    assert process.returncode == (0 if runs == 1000 else -signal.SIGKILL)
  whole = _results(tmp_path / 'whole')
  assert whole == _results(tmp_path / 'jobs') == _results(tmp_path / 'killed')
