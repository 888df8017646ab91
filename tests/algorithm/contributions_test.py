"""What an outer optimizer reads does not depend on how it is wrapped."""

import jax
import jax.numpy as jnp
import optax
import pytest

from diloco_jax.algorithm import contributions

THETA = {'w': jnp.ones(3)}


def _jitted(tx):
  return optax.GradientTransformationExtraArgs(tx.init, jax.jit(tx.update))


WRAPPERS = {
  'plain': lambda tx: tx,
  'jit': _jitted,
  'nested jit': lambda tx: _jitted(optax.chain(optax.clip(1.0), _jitted(tx))),
  'checkpoint': lambda tx: tx._replace(update=jax.checkpoint(tx.update)),
  'condition': lambda tx: optax.apply_if_finite(_jitted(tx), 3),
}


def _discounted(updates, state, params=None, *, contributions, **extra):
  return optax.tree.scale(
    -1 / (1 + contributions.staleness.max()), updates
  ), state


@pytest.mark.parametrize('wrap', WRAPPERS.values(), ids=WRAPPERS)
def test_a_wrapper_reads_nothing_itself(wrap):
  def read(tx):
    return contributions.fields_read(
      contributions.for_islands(wrap(tx), 2), THETA, 2
    )

  assert read(optax.sgd(0.7, 0.5)) == set()
  own = optax.GradientTransformationExtraArgs(lambda params: (), _discounted)
  assert read(own) == {'staleness'}
