"""Extra weight for small sites changes the direction of a merge, not its norm."""

import statistics

import pytest

from diloco_jax.protocol import weights


@pytest.mark.parametrize('small', [1, 4, 20])
def test_small_sites_neither_shorten_the_step_nor_outweigh_a_large_one(small):
  plain = lengths = [1.0] + [0.05] * small
  norms = [2.0] + [0.2] * small
  steps = []
  for boosts in [1.0] * len(plain), weights.by_site(plain, range(len(plain))):
    new, scale = weights.boosted(plain, boosts, norms, lengths)
    steps.append(scale * statistics.fmean(norms, new))
  assert steps[0] == pytest.approx(steps[1])
  assert 1.9 < steps[1] <= 2.0
  assert sum(new) == pytest.approx(1.25 * sum(plain))
