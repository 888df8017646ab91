"""Only a sudden, huge gradient is scaled down."""

import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.training import gradient_limit


def limited(norms):
  history = gradient_limit.History()
  found = []
  for norm in map(jnp.float32, norms):
    gradient, history = gradient_limit.limited(norm, norm, history)
    found.append(gradient)
  return np.array(found)


@pytest.mark.parametrize(
  'norms',
  [
    [1e-9, 1e-5, *10 * [1.0]],
    [*12 * [0.0], 1.0, 1.0],
    [1.0, *12 * [1e-8], 5.0],
    [10.0**k for k in range(15)],
    [*9 * [1.0], np.nan, np.inf, 900.0],
  ],
)
def test_unusual_healthy_gradients_are_unchanged(norms):
  np.testing.assert_array_equal(limited(norms), np.float32(norms))


def test_an_outlier_is_scaled_down_and_a_lasting_rise_passes():
  found = limited([2.0, *8 * [1.0], np.inf, *3 * [1e5]])
  np.testing.assert_allclose(found[-3:], [2.0, 20.0, 1e5], rtol=1e-6)
