"""A digest sees the options of operations that JAX traces as objects."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.runs.identity import traces


def digitize(k):
  return lambda x: jnp.digitize(x, jnp.arange(3.0), right=bool(k))


def root(k):
  return lambda x: jax.lax.custom_root(
    lambda y: y - (k + 1) * x, x, lambda f, y: y - f(y), lambda g, y: y
  )


@pytest.mark.parametrize('make', [digitize, root])
def test_an_edit_inside_an_operation_changes_the_digest(make):
  first, again, edited = (
    traces.digest(make(k), np.ones(4, np.float32)) for k in (0, 0, 1)
  )
  assert first == again != edited
