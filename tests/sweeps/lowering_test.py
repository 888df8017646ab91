"""Runs share a lowered program only if it is the same."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.runs.assembly import programs
from diloco_jax.sweeps import lowering
from diloco_jax.sweeps import reuse

_X = np.ones(2000, np.float32)


def _table(k):
  return np.where(np.arange(2000) == 1000, k, _X).astype(np.float32)


def _with_rule(k, x):
  function = jax.custom_vjp(lambda y: k * y)
  function.defvjp(lambda y: (y, None), lambda _, y: (y,))
  return jax.nn.relu(function(x))


_PROGRAMS = {
  'literal': lambda k, x: k * x,
  'constant': lambda k, x: x * _table(k),
  'constant of a call': lambda k, x: jax.jit(lambda y: y * _table(k))(x),
  'scan': lambda k, x: jax.lax.scan(lambda c, y: (c + k * y, None), 0.0, x)[0],
  'branch': lambda k, x: jax.lax.cond(x[0] > 0, lambda: k * x, lambda: x),
  'remat': lambda k, x: jax.checkpoint(lambda y: k * y)(x),
  'derivative rule': _with_rule,
  'parameter': lambda k, x: x**k,
  'primitive': lambda k, x: jnp.sin(x) if k == 2 else jnp.cos(x),
  'order': lambda k, x: x - jnp.sin(x) if k == 2 else jnp.sin(x) - x,
  'name of a result': lambda k, x: {str(k): x},
}


@pytest.mark.parametrize('name', _PROGRAMS)
def test_an_edit_is_lowered_and_a_repetition_is_not(name):
  reuse.begin()
  found = []
  for k in 2, 3, 2:

    def function(x, k=k):
      return _PROGRAMS[name](k, x)

    found.append(lowering.text(function, _X))
    assert found[-1] == programs._lowered(function, _X)
  assert found[0] != found[1] and found[2] is found[0]


def test_a_random_key_among_the_constants_counts():
  keys = map(jax.random.key, range(2))
  first, second = (
    lowering.text(lambda k=key: jax.random.key_data(k)) for key in keys
  )
  assert first != second
