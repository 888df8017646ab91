"""An island rule gives the same result on every runtime within one process."""

import pathlib

import jax
import numpy as np
import optax
import pytest

from diloco_jax import algorithm
from diloco_jax.config.builtin import topk_messages
from diloco_jax.errors import UserError
from tests.own_methods import parts

pytestmark = pytest.mark.integration
UNEQUAL = {
  'preset': 'decoupled_diloco', 'islands': 3, 'steps': 64, 'sync.overlap': None,
  'launch.unequal': '1.launch.speed=0.15,2.launch.latency_ms=700', 'sync.upload': 'int8',
}  # fmt: skip
SPARSE = 'upload', 'download', 'topk', 'error_feedback', 'error_decay', 'adopt'
RESUMED = {'sync.fragments': 1, 'sync.overlap': 0}


@pytest.mark.parametrize(
  ('adopt', 'feeds_back'),
  [('overwrite', False), ('blend', False), ('rebase', False), ('rebase', True)],
)
def test_a_copy_of_a_built_in_rule_on_unequal_islands(
  adopt, feeds_back, monkeypatch
):
  # An own rule runs on the host. The devices would round a built-in one differently,
  # which can move a value to the next level of its codec.
  monkeypatch.setattr(
    'diloco_jax.runtimes.virtual.conditions.alters_payloads', lambda _: True
  )
  settings = UNEQUAL | {'sync.adopt': adopt}
  feedback = {'sync.error_feedback': True, 'sync.error_decay': 0.5}
  built_in = parts.run('virtual', settings | (feedback if feeds_back else {}))
  rule = parts.error_feedback if feeds_back else parts.copy_of_built_in
  own = parts.run('virtual', settings, island_rule=rule)
  parts.assert_close(own.params, built_in.params, 1e-6)
  assert min(x['merge_share'] for x in own.summary['contributions']) < 0.6


@pytest.mark.parametrize('runtime', ['one_program', 'threads'])
@pytest.mark.parametrize('settings', [{'sync.fragments': 4}, RESUMED])
def test_a_rule_with_state_in_lock_step(runtime, settings, tmp_path):
  method = {'island_rule': parts.stateful(), 'upload': parts.Halving()}
  expected = parts.run('virtual', settings, **method).params
  if settings is RESUMED:
    parts.run(runtime, settings | {'steps': 12}, tmp_path, **method)
    with pytest.raises(UserError, match=r'island_rule.*branch_from'):
      parts.run(runtime, settings, tmp_path, upload=parts.Halving())
  parts.assert_close(
    parts.run(runtime, settings, tmp_path, **method).params, expected, 1e-5
  )


@pytest.mark.parametrize(
  'settings',
  [
    {'sync.download': 'tests.own_methods.parts:Halving'},
    {'sync.error_feedback': True, 'sync.upload': 'int4'},
    {
      f'sync.{k}': x
      for k, x in topk_messages.get_config().sync.items()
      if k in SPARSE
    }
    | RESUMED
    | {'preset': 'diloco'},
  ],
)
def test_one_program_has_the_codecs_of_virtual_time(settings):
  one, other = (
    parts.run(x, settings).params for x in ('one_program', 'virtual')
  )
  parts.assert_close(one, other, 1e-5)


def test_only_one_program_has_collectives_and_a_whole_period_of_overlap():
  mean = optax.stateless(lambda grads, _: jax.lax.pmean(grads, 'island'))
  own = {'inner_optimizer': optax.chain(mean, optax.sgd(0.5))}
  settings = {'inner.optimizer': 'adamw'}
  with pytest.raises(UserError, match='runtime=one_program'):
    parts.run('virtual', settings, **own)
  found = parts.run('one_program', settings | {'sync.overlap': 4}, **own)
  every_step = RESUMED | {'sync.period': 1}
  parts.assert_close(
    found.params, parts.run('virtual', every_step).params, 1e-5
  )
  assert found.summary['bytes_up'] is None


@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
@pytest.mark.parametrize('function', ['send', 'receive'])
def test_nan_from_a_rule_is_reported_and_dropped(runtime, function, capsys):
  def spoiled(name, tree, count):
    return (
      optax.tree.scale(1 / (count != 2), tree) if name == function else tree
    )

  rule = algorithm.IslandRule(
    lambda params: 0,
    lambda delta, count: spoiled('send', delta, count),
    lambda local, merge, count: (
      spoiled('receive', merge.new, count),
      count + 1,
    ),
  )
  result = parts.run(runtime, {'sync.upload': 'int8'}, island_rule=rule)
  assert np.isfinite(result.params['w']).all()
  assert 'has returned NaN' in capsys.readouterr().err


@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_a_wrong_result_is_reported_before_the_run_starts(runtime, tmp_path):
  rule = algorithm.IslandRule(send=lambda delta, state: (delta, state))
  with pytest.raises(UserError, match='its message'):
    parts.run(runtime, workdir=tmp_path, island_rule=rule)
  assert not pathlib.Path(tmp_path, 'tape').exists()
