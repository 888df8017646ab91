"""What a user is told about the method of a run, and about a sweep's baselines."""

import copy
import csv
import importlib
import pickle

import jax
import jax.numpy as jnp
import markupsafe
from ml_collections import ConfigDict
import optax
import pytest

import diloco_jax
from diloco_jax import methods
from diloco_jax.config import builtin
from diloco_jax.config import reporting
from diloco_jax.config import shipped as shipped_lib
from diloco_jax.config import unused
from diloco_jax.errors import UserError
from diloco_jax.telemetry.analysis import description
from tests.comparisons import regression
from tests.telemetry import whole_runs


@pytest.fixture
def warnings(monkeypatch):
  found = []
  monkeypatch.setattr(reporting, 'warn', found.append)
  return found


def shipped(name):
  return importlib.import_module(f'{builtin.__name__}.{name}').get_config()


@pytest.mark.parametrize('name', sorted(builtin.FILES.keys() - {'fleet'}))
def test_a_method_replaces_shipped_values_without_a_warning(name, warnings):
  for method in 'decoupled_muloco', 'parallel_adamw':
    config = copy.deepcopy(shipped(name))
    config.method, config.init_from = method, ''
    config.islands += 1  # Some shipped values follow it.
    if config.lora.rank:  # It needs a model to adapt.
      config.lora.rank = 0
    run = diloco_jax.config.resolve(config, flags=['method'])
    assert warnings + unused.warnings(run) == []


@pytest.mark.parametrize('name', ['quickstart', 'pretrain_tiny'])
def test_it_still_warns_of_the_users_own_value(name, warnings):
  config = shipped(name)
  config.method, config.inner.lr = 'fedbuff', 0.013
  diloco_jax.config.resolve(config)
  (line,) = warnings
  assert line.startswith('inner.lr has no effect with method=fedbuff')


def test_shipped_configs_can_still_be_copied_and_combined():
  one = shipped('pretrain_tiny')
  one.model.update(shipped('muloco_scaled').model)
  ConfigDict(one).preset = 'diloco'
  ConfigDict(one.inner).beta1 = 0.5
  assert (one.preset, one.inner.beta1) == ('decoupled_diloco', 0.7)


@pytest.mark.parametrize(
  'name', ['pretrain_tiny', 'muloco_scaled', 'muon_int4']
)
@pytest.mark.parametrize('method', ['', 'fedbuff'])
def test_the_job_of_a_sweep_gets_the_same_run(name, method, warnings):
  config = shipped(name)
  config.islands, config.method = 3, method
  sent = pickle.loads(pickle.dumps(shipped_lib.without_formulas(config)))
  assert diloco_jax.config.resolve(sent) == diloco_jax.config.resolve(config)
  assert not warnings


@pytest.mark.integration
def test_data_parallelism_publishes_at_each_milestone(tmp_path):
  def train(every, steps):
    settings = {'preset': 'data_parallel', 'checkpoint.keep_every': every}
    config = regression.config_of(settings | {'steps': steps, 'islands': 1})
    diloco_jax.run(regression.Task, config, 'threads', workdir=tmp_path)

  train(56, 120)
  assert {x.name for x in (tmp_path / 'milestones').iterdir()} >= {'56', '112'}
  with pytest.raises(UserError, match=r'a multiple of sync\.period = 28'):
    train(50, 150)


@pytest.mark.parametrize('name', methods.METHODS)
def test_the_names_of_the_optimizers_fit_their_states(name):
  method = methods.METHODS[name](methods.Setup())
  params = {'layer/kernel': jnp.ones((4, 4)), 'layer/bias': jnp.ones(4)}
  inner, outer = (
    str(jax.tree.structure(jax.eval_shape(x.init, params)))
    for x in (method.inner, method.outer)
  )
  names = description.OPTIMIZERS[name]
  for state, text in zip((inner, outer), names, strict=True):
    assert ('MuonState' in state) == ('Muon' in text)
    assert ('ScaleByAdamState' in state) == ('AdamW' in text or text == 'CGAD')
  assert ('TraceState' in outer) == (names[1] == 'Nesterov momentum')


@pytest.mark.integration
def test_elastic_data_parallelism_may_outlast_its_expected_merges(
  tmp_path, capfd
):
  """Its schedule follows the run's progress, so a small pool is no cause to warn."""
  (tmp_path / 'trace.csv').write_text('seconds,count\n0,1\n')
  settings = {'method': 'parallel_elastic_muon', 'islands': 4, 'steps': 4}
  result = regression.train(settings | {'chaos': str(tmp_path / 'trace.csv')})
  assert result.summary['merges'] >= 16
  assert 'total_merges' not in capfd.readouterr().err


class WithOptimizer(regression.Task):
  def inner_optimizer(self, options):
    return optax.inject_hyperparams(optax.sgd)(0.1)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('task', 'settings', 'line'),
  [
    (
      regression.Task,
      {'method': 'decoupled_diloco', 'method_args': {'lr': 0.5}},
      (
        'method decoupled_diloco (lr=0.5, outer_lr=0.7, outer_momentum=0.5); '
        'protocol: asynchronous rounds at the pace of the quorum (period=24, '
        'fragments=2); inner optimizer: AdamW; learning rate: chosen; '
        'outer optimizer: Nesterov momentum; '
        'merge: rda; adoption: overwrite; codecs: f32 up, f32 down; guards: off'
      ),
    ),
    (
      WithOptimizer,
      {'preset': 'diloco', 'sync.upload': 'int8'},
      (
        'preset diloco; protocol: lock step (period=30, fragments=1); inner '
        "optimizer: the task's; outer optimizer: nesterov (lr=0.7, momentum=0.9); "
        'merge: mean; adoption: overwrite; codecs: int8 up, f32 down; guards: on'
      ),
    ),
  ],
)
@pytest.mark.parametrize('runtime', ['virtual', 'threads'])
def test_the_report_repeats_the_line_of_the_run(
  task, settings, line, runtime, tmp_path, capfd
):
  config = regression.config_of({'islands': 1, 'steps': 2} | settings)
  diloco_jax.run(task(), config, runtime, workdir=tmp_path)
  assert capfd.readouterr().err.splitlines().count(line) == 1
  assert markupsafe.escape(line) in whole_runs.write_report(tmp_path).read_text(
    'utf-8'
  )


@pytest.mark.integration
def test_a_sweep_names_its_baselines_and_the_gap_to_the_best(tmp_path, capfd):
  arms = {
    'slow': {'method': 'parallel_adamw', 'method_args.lr': 1e-4},
    'tuned': {'method': 'parallel_adamw', 'method_args.lr': 0.05},
    'islands': {'method': 'local_adamw'},
  }
  config = regression.config_of({'islands': 2, 'steps': 8, 'sync.period': 4})
  diloco_jax.sweep(
    config, tmp_path, arms=arms, grid={'steps': [8, 16]}, task=regression.Task
  )
  with (tmp_path / 'results.csv').open(encoding='utf-8') as file:
    rows = {x['arm']: x for x in csv.DictReader(file)}
  for steps in 8, 16:
    best = float(rows[f'tuned, steps={steps}']['eval_loss'])
    for row in (rows[f'{x}, steps={steps}'] for x in arms):
      gap = float(row['eval_loss']) / best - 1
      assert float(row['gap_to_parallel']) == pytest.approx(gap)
  table = capfd.readouterr().out
  for arm, optimizer in {
    'data parallelism, steps=8': 'AdamW (lr=0.02, schedule=cosine)',
    'tuned, steps=8': 'AdamW (lr=0.05, schedule=wsd)',
  }.items():
    assert rows[arm]['baseline_optimizer'] == optimizer
    assert optimizer in table
  assert 'gap to best parallel_*' in table
