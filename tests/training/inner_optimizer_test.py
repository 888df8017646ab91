"""Muon's choice of matrices and its updates, and the learning rate schedules."""

import dataclasses

from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import algorithm
from diloco_jax.algorithm import muon
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.models.options import ModelOptions
from diloco_jax.models.transformer import Transformer
from diloco_jax.training.inner_optimizer import inner_optimizer
from diloco_jax.training.inner_optimizer import schedule
from diloco_jax.training.options import InnerOptions

MUON = InnerOptions(optimizer='muon', lr=0.01, muon_lr=0.05, clip=0.0)


@pytest.mark.parametrize(
  ('name', 'expected'),
  [
    ('constant', [0, 1, 2, 2, 2, 2, 2]),
    ('cosine', [0, 1, 2, 1.25, 0.5 + 0.75 * (1 - 0.5**0.5), 0.5, 0.5]),
    ('wsd', [0, 1, 2, 2, 1.25, 0.5, 0.5]),
  ],
)
def test_schedules(name, expected):
  options = InnerOptions(
    schedule=name, lr=2.0, warmup_steps=2, total_steps=10, min_lr_ratio=0.25,
    decay_fraction=0.4,
  )  # fmt: skip
  rates = map(schedule(options), (0, 1, 2, 6, 8, 10, 99))
  assert list(rates) == pytest.approx(expected)


def test_the_warm_up_starts_at_its_ratio():
  options = InnerOptions(lr=2.0, warmup_steps=4, warmup_lr_ratio=0.2)
  rates = map(schedule(options), (0, 1, 4))
  assert list(rates) == pytest.approx([0.4, 0.8, 2])


@pytest.mark.parametrize('name', ['adamw', 'muon'])
def test_decay_all_reaches_every_tensor_with_the_same_state(name):
  params = {'embed': jnp.ones((2, 2)), 'scale': jnp.ones(2)}
  zeros, states = jax.tree.map(jnp.zeros_like, params), []
  for decay_all, expected in (False, 0.0), (True, -0.1):
    tx = inner_optimizer(InnerOptions(optimizer=name, decay_all=decay_all))
    updates, state = tx.update(zeros, tx.init(params), params)
    assert [x.mean() for x in updates.values()] == pytest.approx([expected] * 2)
    states.append(jax.tree.structure(state))
  assert states[0] == states[1]


@pytest.mark.parametrize(
  ('matrices', 'others'),
  [
    (
      {'fc/weight': (8, 8), 'lm_head': (8, 9)},
      {'wte/weight': (9, 8), 'wpe/weight': (4, 8)},
    ),
    ({'layers/mlp': (3, 8, 8)}, {'layers/pre': (3, 8)}),
    ({'w': (3, 8, 8)}, {'ln_1': (3, 8), 'b1': (3, 8)}),
    ({'wq': (32, 4, 8), 'w1': (32, 64)}, {}),
    ({'moe/w': (4, 8, 8), 'moe/router': (4, 8)}, {}),
  ],
)
def test_only_matrices_other_than_embeddings_decay(matrices, others):
  params = {k: np.ones(x, np.float32) for k, x in (matrices | others).items()}
  tx = inner_optimizer(InnerOptions())
  updates, _ = tx.update(
    jax.tree.map(np.zeros_like, params), tx.init(params), params
  )
  assert {k for k, x in updates.items() if x.any()} == matrices.keys()


def test_muon_takes_only_the_hidden_matrices_of_the_transformer():
  options = ModelOptions(depth=1, experts=4, tie_embeddings=False)
  model = nnx.eval_shape(lambda: Transformer(options, nnx.Rngs(0)))
  axes = muon.matrix_axes(
    algorithm.describe(nnx.to_pure_dict(nnx.state(model)))
  )
  assert {'embed', 'lm_head', 'layers/0/experts/router'} < axes.keys()
  assert {k.removeprefix('layers/0/'): x for k, x in axes.items() if x} == {
    **{f'attention/{x}': ((0,), (1,)) for x in ('query', 'key', 'value')},
    'attention/output': ((0,), (1,)),
    **{f'experts/{x}': ((1,), (2,)) for x in ('gate', 'up', 'down')},
  }


def test_axes_of_convolutions_stacks_and_flax_attention():
  cases = {
    'stem/kernel': ((3, 3, 4, 8), ((0, 1, 2), (3,))),
    'Conv_0/kernel': ((5, 4, 8), ((0, 1), (2,))),
    'stack/conv/kernel': ((2, 3, 3, 4, 8), ((1, 2, 3), (4,))),
    'stack/dense/kernel': ((2, 4, 8), ((1,), (2,))),
    'stack/dense/bias': ((2, 8), None),
    'stack/query_bias': ((2, 8), None),
    'MultiHeadAttention_0/query/kernel': ((8, 2, 4), ((0,), (1, 2))),
    'MultiHeadAttention_0/out/kernel': ((2, 4, 8), ((0, 1), (2,))),
    'head/kernel': ((8, 10), None),
  }
  params = {name: np.zeros(shape) for name, (shape, _) in cases.items()}
  assert muon.matrix_axes(algorithm.describe(params)) == {
    k: x for k, (_, x) in cases.items()
  }


def test_each_parameter_gets_its_optimizer_and_learning_rate():
  rng = np.random.default_rng(0)
  shapes = {'embed': (5, 4), 'lm_head': (4, 5), 'experts': (2, 4, 6)}
  params, grads = (
    {k: jnp.asarray(rng.normal(size=x), jnp.float32) for k, x in shapes.items()}
    for _ in range(2)
  )

  def updates(tx, grads, params):
    return jax.jit(lambda g, p: tx.update(g, tx.init(p), p)[0])(grads, params)

  found = updates(inner_optimizer(MUON), grads, params)
  adamw = inner_optimizer(dataclasses.replace(MUON, optimizer='adamw'))
  expected = updates(adamw, grads, params)
  for name in ('embed', 'lm_head'):
    np.testing.assert_allclose(found[name], expected[name], rtol=1e-6)
  plain = optax.contrib.muon(MUON.muon_lr, weight_decay=MUON.weight_decay)
  matrices = updates(plain, list(grads['experts']), list(params['experts']))
  np.testing.assert_allclose(MUON.lr * found['experts'], matrices, atol=1e-6)


def users(function):
  path = extensions.register('inner.optimizer', function)
  return InnerOptions(optimizer=path, lr=0.5)


def test_a_users_optimizer_brings_its_own_learning_rate():
  options = users(lambda options: optax.sgd(options.lr))
  tx, x = inner_optimizer(options), jnp.array([4.0, -2.0])
  update, _ = tx.update(x, tx.init(x), x)
  np.testing.assert_array_equal(schedule(options)(0) * update, [-2.0, 1.0])


@pytest.mark.parametrize(
  ('function', 'message'),
  [
    (lambda: optax.sgd(1.0), r'a function of \(options\)'),
    (lambda options: optax.sgd, 'returns function'),
    (lambda options: options.rate, 'AttributeError at line'),
  ],
)
def test_a_wrong_optimizer_is_one_clear_error(function, message):
  with pytest.raises(UserError, match=f'inner.optimizer=.*{message}'):
    inner_optimizer(users(function))
