"""A digest sees the options of operations that JAX traces as objects."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.training import traces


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


class Callback:
  """Its attributes come from a dictionary, and one of them from the clock."""

  def __init__(self, **options):
    self._options = options

  def __getattr__(self, name):
    if name.startswith('_'):
      raise AttributeError(name)
    return self._options[name]

  def __call__(self, x):
    return x


def test_a_callbacks_object_is_not_inspected():
  def digest(callback):
    x = np.ones(4, np.float32)
    return traces.digest(lambda x: jax.pure_callback(callback, x, x), x)

  assert digest(Callback()) == digest(Callback(params={'started': 1.0}))
