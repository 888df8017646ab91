"""The mixture of experts against a loop over tokens."""

import math
import pathlib
import subprocess
from unittest import mock

from absl.testing import absltest
from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.models import experts
from diloco_jax.models import placement
from diloco_jax.models.options import ModelOptions
from diloco_jax.training import flops
from tests import companions

WIDTH, INNER, EXPERTS, USED = 6, 5, 4, 2


def make(capacity):
  options = ModelOptions(
    width=WIDTH, mlp_size=INNER, depth=1, experts=EXPERTS, experts_used=USED,
    capacity=capacity,
  )  # fmt: skip
  return experts.Experts(options, nnx.Rngs(params=0))


@nnx.jit
def forward(module, x):
  return module(x)


def by_hand(x, module):
  """Token after token; an expert that is full takes no more of them."""
  router, gate, up, down = (
    np.asarray(w[...], np.float64)
    for w in (module.router, module.gate, module.up, module.down)
  )
  out = np.zeros(x.shape)
  counts, chances = np.zeros(EXPERTS), np.zeros(EXPERTS)
  room = math.ceil(module.capacity * USED * x.shape[1] / EXPERTS)
  dropped = 0
  for b, sequence in enumerate(x):
    taken = np.zeros(EXPERTS, int)
    for position, token in enumerate(sequence):
      scores = np.exp(token @ router)
      scores /= scores.sum()
      chances += scores
      best = np.argsort(-scores)[:USED]
      for e in best:
        counts[e] += 1
        taken[e] += 1
        if taken[e] > room:
          dropped += 1
          continue
        z = token @ gate[e]
        made = (z / (1 + np.exp(-z)) * (token @ up[e])) @ down[e]
        out[b, position] += scores[e] / scores[best].sum() * made
  balance = EXPERTS * (counts / counts.sum()) @ (chances / chances.sum())
  return out, balance, dropped


class ExpertsTest(absltest.TestCase):
  def test_it_is_that_of_a_loop(self):
    x = np.random.default_rng(1).normal(size=(3, 12, WIDTH)) * 2
    for capacity, drops in ((0.75, True), (4.0, False)):
      with self.subTest(capacity):
        module = make(capacity)
        want, balance, dropped = by_hand(x, module)
        self.assertEqual(dropped > 0, drops)
        got, loss = forward(module, jnp.asarray(x, jnp.float32))
        np.testing.assert_allclose(got, want, rtol=1e-4, atol=1e-5)
        self.assertAlmostEqual(float(loss), balance, places=5)
        share = module.with_drops(jnp.asarray(x, jnp.float32))[2]
        self.assertAlmostEqual(float(share), dropped / (3 * 12 * USED), 6)

  def test_the_balance_is_one_where_all_are_used_alike(self):
    module = make(2.0)
    module.router[...] = jnp.eye(WIDTH, EXPERTS) * 9
    # Every pair of neighbours is wanted by as many tokens.
    pairs = np.eye(WIDTH)[:EXPERTS] + np.roll(np.eye(WIDTH)[:EXPERTS], 1, 0)
    even = jnp.asarray(pairs[None], jnp.float32)
    self.assertAlmostEqual(float(forward(module, even)[1]), 1.0, places=4)
    one_sided = jnp.asarray(np.repeat(pairs[None, :1], 4, 1), jnp.float32)
    self.assertGreater(float(forward(module, one_sided)[1]), 1.9)

  def test_no_token_depends_on_a_later_one(self):
    """Where experts are full, later tokens are those that are left out."""
    module = make(0.5)
    x = np.random.default_rng(2).normal(size=(2, 10, WIDTH)).astype(np.float32)
    apply = jax.jit(lambda x: module(x)[0])
    before = np.asarray(apply(x))
    changed = x.copy()
    changed[:, 6:] = changed[:, :4]
    after = np.asarray(apply(changed))
    np.testing.assert_array_equal(after[:, :6], before[:, :6])
    self.assertFalse(np.array_equal(after[:, 6:], before[:, 6:]))


@pytest.mark.parametrize('on_tpu', [False, True])
def test_only_the_router_and_the_experts_count_as_model_flops(on_tpu):
  module, x = make(1.0), jnp.ones((3, 12, WIDTH))
  with mock.patch.object(placement, 'is_on_tpu', return_value=on_tpu):
    jaxpr = jax.make_jaxpr(jax.grad(lambda x: module(x)[0].sum()))(x).jaxpr
  forward_pass = 2 * 3 * 12 * WIDTH * (EXPERTS + USED * 3 * INNER)
  assert flops.count(jaxpr, rematerialized=False) == 2 * forward_pass
  assert (flops.count(jaxpr) > 2 * forward_pass) == on_tpu


def test_routing_by_index_has_forward_derivatives():
  module, x = make(0.75), jax.random.normal(jax.random.key(0), (2, 6, WIDTH))

  def derivative(on_tpu):
    with mock.patch.object(placement, 'is_on_tpu', return_value=on_tpu):
      return jax.jit(lambda x: jax.jvp(module, (x,), (x,))[1][0])(x)

  np.testing.assert_allclose(derivative(False), derivative(True), atol=1e-5)


@pytest.mark.slow
@pytest.mark.untimed
def test_tokens_are_sent_to_their_experts_on_every_mesh():
  script = pathlib.Path(__file__).with_name('experts_companion.py')
  subprocess.run(companions.command(script), check=True)


if __name__ == '__main__':
  absltest.main()
