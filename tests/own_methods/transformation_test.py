"""Island rules, `due` and collectives in the transformation, against plain loops."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import algorithm
from diloco_jax.algorithm import IslandRule
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import island_rules
from diloco_jax.methods import demo
from diloco_jax.methods import isoloco
from diloco_jax.methods import parallel_elastic
from diloco_jax.methods import sparseloco
from tests.own_methods import parts

TARGETS = np.random.default_rng(0).normal(size=(12, 3, 4)).astype(np.float32)


def train(period=3, inner=None, arguments=lambda step: {}, **method):
  """Returns the islands' parameters and the state, on a noisy quadratic."""
  tx = algorithm.diloco(
    inner or optax.sgd(0.5), optax.sgd(1.0), period, **method
  )
  params = {'w': jnp.zeros((3, 4))}
  state, update = tx.init(params), jax.jit(tx.update)
  for step, target in enumerate(TARGETS, 1):
    updates, state = update(
      {'w': params['w'] - target}, state, params, **arguments(step)
    )
    params = optax.apply_updates(params, updates)
  return params['w'], state


@pytest.mark.parametrize('rule', [None, island_rules.rebase()])
@pytest.mark.parametrize(
  ('merges', 'overlap'), [((), 3), ((1, 2, 4, 8, 12), 2)]
)
def test_a_merge_in_flight_is_adopted_before_the_next(merges, overlap, rule):
  theta, local, shift, arrival = 0, 0, 0, 0
  for step, target in enumerate(TARGETS, 1):
    local = (local + target) / 2
    is_due = step in (merges or (3, 6, 9, 12))
    if is_due or step == arrival:
      local, shift = local + shift, 0
    if is_due:
      theta = local.mean(0)
      shift, arrival = theta - local, step + overlap
  found, state = train(
    arguments=lambda step: {'due': [step in merges]} if merges else {},
    overlap=overlap,
    adopt='rebase',
    island_rule=rule,
  )
  parts.assert_close((found, state.global_params['w']), (local, theta), 1e-6)


def test_the_states_of_a_rule_and_a_codec_wait_for_an_absent_island():
  theta, local = np.zeros(4), 0
  error, count = np.zeros((3, 4)), np.zeros((3, 1))
  for step, target in enumerate(TARGETS, 1):
    local = (local + target) / 2
    if step % 3 == 0:
      some = np.array([True, True, step != 6])
      message = (theta - local + 0.9 * error)[some]
      sent = message / (1 + count[some] % 2)
      error[some] = message - sent
      count[some] += 1
      local = theta = theta - sent.mean(0)
  _, state = train(
    arguments=lambda step: {'present': [True, True, step != 6]},
    upload=parts.Halving,
    island_rule=island_rules.error_feedback(0.9),
  )
  parts.assert_close(state.global_params['w'], theta, 1e-6)


def test_an_inner_optimizer_can_average_over_the_islands():
  mean = optax.stateless(lambda grads, _: jax.lax.pmean(grads, 'island'))
  found, _ = train(100, optax.chain(mean, optax.sgd(1.0)))
  parts.assert_close(found[1], TARGETS[-1].mean(0), 1e-6)


@pytest.mark.parametrize(
  'rule',
  [
    IslandRule(send=lambda x, _: {'w': jnp.log(x['w'][0]) * x['w']}),
    IslandRule(send=lambda x, _: {'w': x['w'] / 0}),
    IslandRule(receive=lambda x, _, state: ({'w': x['w'] / 0}, state)),
  ],
)
def test_nan_is_counted_and_reaches_no_model(rule):
  local, state = train(island_rule=rule)
  assert (
    np.isfinite(local).all() and np.isfinite(state.global_params['w']).all()
  )
  assert state.rule_failures.sum()


@pytest.mark.parametrize(
  ('rule', 'text'),
  [
    (IslandRule(init=lambda x: x), 'needs `receive`'),
    (IslandRule(send=lambda x: x), r'must take \(delta, state\)'),
    (
      IslandRule(send=lambda x, _: {'w': x['w'][:2]}),
      r'float32\[2\] as its message',
    ),
    (IslandRule(receive=lambda x, m, s: x), r'must return \(local, state\)'),
    (
      IslandRule(lambda x: 0, None, lambda x, m, s: (x, 0.5)),
      'its state, instead of int32',
    ),
    (lambda x: x, 'not a function'),
  ],
)
def test_a_wrong_rule_is_refused(rule, text):
  with pytest.raises(ValueError, match=text):
    train(island_rule=rule)


@pytest.mark.parametrize(
  'rule',
  [isoloco.merge, demo.merge, sparseloco.merge, parallel_elastic.mean_gradient],
)
def test_a_rule_that_accepts_zero_weights_needs_no_branches(rule):
  rng = np.random.default_rng(0)
  weights = jnp.float32([2, 0, 1, 0])
  shapes = {'a': (4, 8, 6), 'b': (4, 8, 6), 'bias': (4, 6)}
  deltas = {k: np.float32(rng.normal(size=x)) for k, x in shapes.items()}
  for x in deltas.values():
    x[1::2] = 0

  def merged(rule):
    return lambda *x: island_axis.apply_rule(rule, *x, is_masked=True)

  declared, plain = (
    merged(rule),
    merged(functools.wraps(rule)(lambda *x: rule(*x))),
  )
  found, wanted = (jax.jit(f)(deltas, weights) for f in (declared, plain))
  for name in shapes:
    np.testing.assert_allclose(found[name], wanted[name], atol=1e-5)
  program = str(jax.make_jaxpr(declared)(deltas, weights))
  assert 'cond[' in str(jax.make_jaxpr(plain)(deltas, weights))
  assert 'cond[' not in program and program.count(' svd[') <= 1
