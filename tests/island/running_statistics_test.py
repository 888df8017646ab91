"""An estimate of the model state keeps what an island has learned."""

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.island import running_statistics


@jax.jit
def forward(state, batch):
  """Of two moving averages, one feeds a codebook and one is only a statistic."""
  sums = 0.99 * state['sums'] + 0.01 * batch
  mean = 0.99 * state['mean'] + 0.01 * batch
  return state['codes'].sum(), {'codes': 2 * sums, 'mean': mean, 'sums': sums}


def test_statistics_are_estimated_anew_and_learned_averages_continue():
  def settled(trained=None):
    initial = dict.fromkeys(['codes', 'mean', 'sums'], jnp.zeros(2))
    return running_statistics.settled(
      lambda *x: forward(*x)[1], initial, [jnp.ones(2)] * 20, trained
    )

  state = dict.fromkeys(['codes', 'mean', 'sums'], jnp.full(2, 5.0))
  found = settled(running_statistics.Trained(state, forward))
  np.testing.assert_array_equal(found['mean'], settled()['mean'])
  np.testing.assert_allclose(found['codes'], 2 * (1 + 4 * 0.99**20), rtol=1e-5)
