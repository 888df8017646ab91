"""The outer optimizers of the family, against their equations in NumPy."""

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import algorithm as A
from diloco_jax.algorithm import outer
from diloco_jax.algorithm import outer_rules


def run(tx, deltas, theta):
  """Θ after each merge."""
  ours = {'x': jnp.float32(theta)}
  state = tx.init(ours)
  seen = []
  for delta in deltas:
    updates, state = tx.update({'x': jnp.float32(delta)}, state, ours)
    ours = optax.apply_updates(ours, updates)
    seen.append(np.asarray(ours['x']))
  return seen


def random_deltas(count, size=6):
  return np.random.default_rng(count).standard_normal((count, size))


class DelayedNesterovTest(parameterized.TestCase):
  @parameterized.product(buffer=[1, 2, 4], share=[0.0, 0.25])
  def test_equals_the_equation(self, buffer, share):
    lr, mu = 0.3, 0.8
    deltas = random_deltas(9)
    theta, b, total = np.ones(6), np.zeros(6), np.zeros(6)
    expected = []
    for t, delta in enumerate(deltas):
      total = total + delta
      if (t + 1) % buffer == 0:
        b = mu * b + total / buffer
        theta = theta - lr * (
          (1 - share * buffer + share) * mu * b + delta / buffer
        )
        total = np.zeros(6)
      else:
        theta = theta - lr * (share * mu * b + delta / buffer)
      expected.append(theta)
    tx = outer_rules.delayed_nesterov(lr, mu, buffer, share)
    for got, want in zip(run(tx, deltas, np.ones(6)), expected, strict=True):
      np.testing.assert_allclose(got, want, rtol=1e-4, atol=1e-5)

  def test_equal_pushes_make_one_nesterov_step(self):
    delta = random_deltas(1)[0]
    late = run(
      outer_rules.delayed_nesterov(0.5, 0.9, 4), [delta] * 8, 0 * delta
    )
    once = run(A.outer_optimizer(0.5, 0.9), [delta] * 2, 0 * delta)
    np.testing.assert_allclose(late[3], once[0], rtol=1e-5)
    np.testing.assert_allclose(late[7], once[1], rtol=1e-5)


class RestartedTest(absltest.TestCase):
  def test_forgets_every_third_merge(self):
    deltas = random_deltas(7)
    again = run(
      outer_rules.restarted(A.outer_optimizer(0.5, 0.9), 3), deltas, np.zeros(6)
    )
    theta = np.zeros(6)
    for begin in (0, 3, 6):
      part = run(A.outer_optimizer(0.5, 0.9), deltas[begin : begin + 3], theta)
      for k, expected in enumerate(part):
        np.testing.assert_allclose(again[begin + k], expected, rtol=1e-5)
      theta = part[-1]


class HelocoTest(parameterized.TestCase):
  momentum = np.float32([2, 0, 0])

  @parameterized.parameters(0.2, 0.5, 1.0)
  def test_what_points_along_passes(self, cosine):
    delta = np.float32([cosine + 1e-4, np.sqrt(1 - cosine**2), 0])
    got = outer_rules.aligned(delta, jnp.asarray(self.momentum))
    np.testing.assert_array_equal(got, delta)

  def test_what_points_aside_is_turned_at_equal_length(self):
    delta = np.float32([0, 3, 0])
    got = np.asarray(outer_rules.aligned(delta, jnp.asarray(self.momentum)))
    confidence = 3 / (3 + 3 * 2)
    expected = np.float32([confidence, 1 - confidence, 0])
    expected *= 3 / np.linalg.norm(expected)
    np.testing.assert_allclose(got, expected, rtol=1e-5)

  def test_what_points_against_is_shortened(self):
    delta = np.float32([-3, 0, 4])
    got = np.asarray(outer_rules.aligned(delta, jnp.asarray(self.momentum)))
    shrink = 0.5 * 0.6 * 5 / (5 + 3 * 2)
    np.testing.assert_allclose(got, [-3 * (1 - shrink), 0, 4], rtol=1e-5)

  @parameterized.parameters('delta', 'momentum')
  def test_nothing_to_turn(self, zero):
    delta, momentum = np.float32([1, -2, 3]), np.float32([-1, 0, 0])
    if zero == 'delta':
      delta = 0 * delta
    else:
      momentum = 0 * momentum
    np.testing.assert_array_equal(
      outer_rules.aligned(jnp.asarray(delta), jnp.asarray(momentum)), delta
    )


class EveryRuleTest(parameterized.TestCase):
  """What the syncer relies on, whatever the rule."""

  @parameterized.product(rule=list(outer.RULES), restart=[0, 2])
  @pytest.mark.integration
  def test_contract(self, rule, restart):
    options = A.OuterOptions(
      rule=rule, lr=0.1, momentum=0.5, restart_every=restart
    )
    tx = A.from_options(options, islands=4)
    merge = A.make_merge(tx, {}, 'mean')
    theta = {'w': jnp.ones((3, 4)), 'b': jnp.ones(())}
    state = tx.init(theta)
    delta = {'w': jnp.full((3, 4), 0.5), 'b': jnp.full((), 0.5)}
    shapes = jax.tree.map(lambda x: (x.shape, x.dtype), state)
    for _ in range(5):
      before = np.asarray(theta['w']).copy()
      theta, state = merge(theta, state, [delta], jnp.ones(1), jnp.float32(1))
      self.assertEqual(theta['w'].dtype, jnp.float32)
      self.assertTrue(np.all(np.asarray(theta['w']) < before))  # down Δ
    # A snapshot of it must fit, and nothing may be compiled again.
    self.assertEqual(shapes, jax.tree.map(lambda x: (x.shape, x.dtype), state))

  @parameterized.parameters(*outer.RULES)
  def test_a_scaled_merge_moves_less(self, rule):
    options = A.OuterOptions(rule=rule, lr=0.1, momentum=0.5)
    moved = []
    for scale in (1.0, 0.25):
      tx = A.from_options(options, islands=1)
      merge = A.make_merge(tx, {}, 'rda')
      theta = {'w': jnp.zeros(5)}
      new, _ = merge(
        theta, tx.init(theta), [{'w': jnp.arange(5.0)}], jnp.ones(1),
        jnp.float32(scale),
      )  # fmt: skip
      moved.append(np.asarray(new['w']))
    ratio = 1.0 if rule == 'adam' else 0.25  # which does not mind the size
    np.testing.assert_allclose(moved[1], ratio * moved[0], rtol=1e-4)


if __name__ == '__main__':
  absltest.main()
