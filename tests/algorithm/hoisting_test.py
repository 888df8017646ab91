"""Optimizers that differ in their hyperparameters have the same program."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax.algorithm import hoisting

PARAMS = {'w': np.float32([[1, -2], [3, 0.5]]), 'b': np.float32([0.1, 0.2])}
OPTIMIZERS = {
  'adamw': lambda lr: optax.adamw(optax.cosine_decay_schedule(lr, 9)),
  'array': lambda lr: optax.sgd(jnp.float32(lr), 0.9),
  'branch': lambda lr: optax.apply_if_finite(optax.lion(lr), 3),
  'injected': lambda lr: optax.inject_hyperparams(optax.adam)(lr),
  'jitted': lambda lr: (x := optax.adam(lr))._replace(update=jax.jit(x.update)),
  'loop': lambda lr: optax.stateless(
    lambda x, _: jax.lax.while_loop(
      lambda y: optax.tree.norm(y) > 0.1, lambda y: optax.tree.scale(lr, y), x
    )
  ),
  'muon': optax.contrib.muon,
  'noisy': lambda lr: optax.noisy_sgd(lr, key=jax.random.key(0)),
}


def _two_updates(tx):
  def train(params):
    state = tx.init(params)
    for _ in range(2):
      updates, state = tx.update(params, state, params)
      params = optax.apply_updates(params, updates)
    return params

  return train


@pytest.mark.parametrize('name', OPTIMIZERS)
def test_two_learning_rates_share_a_program_and_keep_their_results(name):
  texts = set()
  for lr in 0.03, 0.007:
    train = _two_updates(OPTIMIZERS[name](lr))
    apply, scalars = hoisting.hoisted(train, PARAMS)
    program = jax.jit(lambda *x, apply=apply: apply(*x))
    texts.add(program.lower(scalars, PARAMS).as_text())
    found, expected = program(scalars, PARAMS), jax.jit(train)(PARAMS)
    for key in PARAMS:
      np.testing.assert_allclose(found[key], expected[key], rtol=1e-5)
  assert len(texts) == 1


def test_all_tensors_share_one_learning_rate():
  many = {str(k): np.ones(2, np.float32) for k in range(50)}
  tx = optax.sgd(0.25)
  _, scalars = hoisting.hoisted(lambda x: tx.update(x, tx.init(x))[0], many)
  assert scalars.tolist() == [-0.25]


def test_jit_donates_and_traces_each_type_once():
  traced = []

  def scaled(x, y, *, z):
    traced.append(x.shape)
    return 2 * x + y + z

  program = hoisting.jit(scaled, 'scaled', donated=1)
  for size in 1, 2, 1:
    x, y = jnp.ones(size), jnp.ones(size)
    assert program(x, y, z=y).tolist() == [4] * size
    assert (x.is_deleted(), y.is_deleted()) == (True, False)
  assert traced == [(1,), (2,)]


def test_without_a_name_of_jax_the_constants_stay(monkeypatch):
  monkeypatch.setattr(hoisting, '_repeated', lambda *_: jax.missing)
  monkeypatch.setattr(
    hoisting, '_is_supported', hoisting._is_supported.__wrapped__
  )
  apply, scalars = hoisting.hoisted(lambda x: 3 * x, np.float32(1))
  assert (scalars.size, apply(scalars, 2.0)) == (0, 6)
