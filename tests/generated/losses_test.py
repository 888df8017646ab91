"""The rule for losses tells noise from a loss that is 30% worse."""

import math
import random

import pytest

from tests.generated import losses


def failures(factor, deviation, first=None):
  """Returns the share of simulated programs that fail."""
  dice = random.Random(0)

  def measure(data_seed):
    if data_seed is None and first:
      return first, 1.0
    return factor * dice.lognormvariate(0.0, deviation), 1.0

  return sum(bool(losses.excess(measure)) for _ in range(500)) / 500


@pytest.mark.parametrize('deviation', [0.0, 0.05, 0.25, 0.33])
def test_it_confirms_a_worse_loss_and_dismisses_noise(deviation):
  assert failures(1.0, deviation) <= 0.002
  assert failures(1.3, deviation, first=1.3) >= 0.99
  assert failures(1.3, deviation) >= (0.99 if deviation < 0.1 else 0.6)


def test_a_very_noisy_program_fails_only_if_it_is_much_worse():
  assert failures(1.0, 1.25) <= 0.02
  assert failures(2.0, 1.25, first=2.0) >= 0.98


@pytest.mark.parametrize(('reference', 'fails'), [(1.0, True), (10.0, False)])
def test_a_few_ruined_runs_fail_unless_the_reference_has_bad_ones_too(
  reference, fails
):
  pairs = {None: (1.3, 1.0), 2001: (100.0, 1.0), 2040: (100.0, 1.0)}
  pairs[2020] = 1.0, reference
  assert bool(losses.excess(lambda x: pairs.get(x, (1.0, 1.0)))) == fails


@pytest.mark.parametrize(('loss', 'count'), [(0.1, 0), (1.1, 0), (1.3, 8)])
def test_a_quiet_program_needs_few_runs(loss, count):
  asked = []
  losses.excess(lambda seed: asked.append(seed) or (loss, 1.0))
  assert asked == [None, *losses.DATA_SEEDS[:count]]


@pytest.mark.parametrize('result', [{}, {'loss': math.nan}, {'loss': math.inf}])
def test_a_run_without_a_finite_loss_has_diverged(result):
  assert losses.of(result, 'loss') == losses.DIVERGED
