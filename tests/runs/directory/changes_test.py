"""A resume applies and records other islands and other learning rates."""

import json
from unittest import mock

import optax
import pytest

import diloco_jax
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.simulation import replay as decisions
from diloco_jax.simulation import reproduction
from tests.runs.assembly.user_objects_test import Ramp
from tests.runs.assembly.user_objects_test import make_config
from tests.runtimes import lending_test
from tests.simulation.reconfiguration_test import merged_samples

pytestmark = pytest.mark.integration


def injected(options):
  """Keeps its learning rate in the state that checkpoints hold."""
  return optax.inject_hyperparams(optax.sgd)(options.lr)


def listed(summary):
  return [
    (x['setting'], x['old'], x['new'], x['global_step'])
    for x in summary['changes']
    if x['setting'] not in ('steps', 'inner.total_steps')
  ]


@pytest.mark.parametrize('optimizer', [None, injected])
def test_lower_learning_rates_apply_and_replay(tmp_path, capsys, optimizer):
  def train(steps, inner, outer):
    config = make_config(steps=steps, islands=1)
    config.inner.lr, config.outer.lr, config.outer.momentum = inner, outer, 0.0
    config.inner.schedule, config.inner.warmup_steps = 'constant', 0
    config.metrics.tape_payloads = True
    return diloco_jax.run(
      Ramp(), config, workdir=tmp_path,
      inner_optimizer=optimizer, outer_optimizer=optimizer,
    )  # fmt: skip

  assert train(4, 1.0, 1.0).params['w'][0] == pytest.approx(4, rel=1e-3)
  result = train(8, 0.5, 0.25)
  assert result.params['w'][0] == pytest.approx(4 + 4 * 0.5 * 0.25, rel=1e-3)
  joined = [x for x in result.tape if x['kind'] == 'joined' and not x['island']]
  assert joined[-1]['entry'] == 'own_checkpoint'
  assert listed(result.summary) == [
    ('inner.lr', 1.0, 0.5, 4),
    ('outer.lr', 1.0, 0.25, 4),
  ]
  assert capsys.readouterr().out.count('inner.lr from 1.0 to 0.5') == 1
  assert 'Changes on resume' in RunDir(tmp_path).report.read_text('utf-8')
  decisions.replay(tmp_path, set())
  with mock.patch.object(assembly, 'make_task', return_value=Ramp()):
    assert reproduction.reproduce(tmp_path) == 2


def test_more_and_then_fewer_islands_repeat_no_sample(tmp_path):
  for islands, steps in ((2, 12), (3, 24), (1, 36)):
    config = lending_test.make_config()
    config.islands, config.sync.islands_max, config.steps = islands, 0, steps
    result = diloco_jax.run(
      lending_test.CountingTask(), config, workdir=tmp_path
    )
    last = [x for x in result.tape if x['kind'] == 'merge'][-1]
    assert last['global_step'] == steps
  more, fewer = listed(result.summary)
  # Islands may exceed the budget by the steps that they have started.
  assert more[:3] == ('islands', 2, 3) and 12 <= more[3] <= 24
  assert fewer[:3] == ('islands', 3, 1) and 24 <= fewer[3] <= 36
  numbers = merged_samples(result.tape)
  assert len(numbers) == len(set(numbers))
  assert len(numbers) >= lending_test.BATCH * (2 * 12 + 3 * 6)
  assert result.summary['tokens_repeated'] == 0
  assert len(json.loads(RunDir(tmp_path).config.read_text())['changes']) == 6
  decisions.replay(tmp_path, set())
