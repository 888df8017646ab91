"""Any Optax outer optimizer is checkpointed and keeps its schedule."""

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import algorithm as A
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.storage import named
from diloco_jax.syncer.store import Store

START = {'w': np.full((2, 3), 5.0, np.float32), 'scalar': np.float32(5.0)}
ONES = jax.tree.map(np.ones_like, START)
SCHEDULE = optax.linear_schedule(1.0, 0.0, 10)


def by_hand():
  """The same schedule, from a Python int that becomes a float."""

  def update(deltas, used, params):
    return jax.tree.map(lambda x: (used - 1) * x, deltas), used + 0.1

  return optax.GradientTransformation(lambda params: 0, update)


def make_store(tx, restart_every=0):
  store = Store(
    A.partition(START, 1), A.counted(tx, restart_every), rule='mean',
    islands=1, upload='f32', download='f32',
  )  # fmt: skip
  store.seed([START])
  return store


def step(store):
  """Merges a pseudo-gradient of ones and returns the length of the step."""
  before = store.parameters(START)
  store.merge(0, [ONES], [1.0])
  after = store.parameters(START)
  return np.hstack([np.ravel(before[x] - after[x]) for x in START])


def restart(store, merges, outer=None):
  """Recovers the newest parameters, with an optimizer state or without."""
  (piece,) = store.copies()
  store.seed(store.zeros())
  order = a.RestoreOrder(0, a.SNAPSHOT, m.Version(1, merges), outer is not None)
  store.restore(order, [piece._replace(outer=named.named(outer))])


class OuterStateTest(parameterized.TestCase):
  @parameterized.named_parameters(
    ('sgd', optax.sgd(SCHEDULE)),
    # With the right bias correction, Adam's steps are as long as its rate.
    ('adam', optax.adam(SCHEDULE)),
    ('injected', optax.inject_hyperparams(optax.adam)(SCHEDULE)),
    ('masked', optax.masked(optax.adam(SCHEDULE), lambda x: dict.fromkeys(x, True))),
    ('conditional', optax.apply_if_finite(optax.adam(SCHEDULE), 3)),
    ('random', optax.chain(optax.add_noise(0.0, 0.5, key=0), optax.sgd(SCHEDULE))),
    ('by_hand', by_hand()),
  )  # fmt: skip
  @pytest.mark.integration
  def test_the_schedule_continues_after_any_recovery(self, tx):
    store = make_store(tx)
    lengths = [step(store)]
    older = store.copies()[0].outer
    lengths += [step(store), step(store)]
    restart(store, 3, older)
    lengths.append(step(store))
    restart(store, 4)
    lengths.append(step(store))
    restart(store, 5, store.copies()[0].outer)
    lengths.append(step(store))
    for count, length in enumerate(lengths):
      np.testing.assert_allclose(length, SCHEDULE(count), rtol=1e-4)

  def test_older_momentum_is_kept_as_it_was(self):
    store = make_store(optax.sgd(SCHEDULE, momentum=0.5))
    step(store)
    restart(store, 3, store.copies()[0].outer)
    np.testing.assert_allclose(step(store), 1.5 * 0.7, rtol=1e-5)

  def test_a_state_that_holds_the_parameters_starts_from_the_restored(self):
    tx = optax.GradientTransformation(
      lambda params: (params, params), lambda x, state, _: (x, state)
    )
    store = make_store(tx)
    step(store)
    restart(store, 1)
    np.testing.assert_array_equal(store.copies()[0].outer.inner[0]['w'], 6.0)

  def test_restart_every_resets_momentum_and_not_the_schedule(self):
    tx = optax.sgd(SCHEDULE, momentum=0.5, accumulator_dtype=jnp.bfloat16)
    store = make_store(tx, restart_every=2)
    lengths = [step(store)[0] for _ in range(3)]
    restart(store, 3)
    lengths += [step(store)[0] for _ in range(3)]
    expected = [1.0, 1.5 * 0.9, 0.8, 0.7, 0.6, 1.5 * 0.5]
    np.testing.assert_allclose(lengths, expected, rtol=1e-2)


if __name__ == '__main__':
  absltest.main()
