"""The spike detector, on spikes and on healthy runs that look unusual."""

import numpy as np
import pytest

from diloco_jax.telemetry.analysis import spikes

STEPS = np.arange(1, 1501)
PERIOD = 8


def falling(rng, noise=0.02):
  return (2 + 8 * STEPS**-0.4) * (1 + noise * rng.normal(size=len(STEPS)))


def reports(*islands, data=None):
  detector = spikes.Detector(PERIOD)
  found = (
    detector.add(k, 1, int(step), losses[step - 1], data[k] if data else '')
    for step in STEPS
    for k, losses in enumerate(islands)
  )
  return [x for x in found if x]


HEALTHY = {
  'language model': falling,
  'batch of four': lambda rng: rng.chisquare(4, len(STEPS)),
  'heavy tails': lambda rng: rng.lognormal(0, 1, len(STEPS)),
  'near zero': lambda rng: 5 * np.exp(-STEPS / 9) + 0.05 * (STEPS % 300 < 30),
  'negative': lambda rng: falling(rng) - 10,
  'single bad batches': lambda rng: falling(rng) * np.where(STEPS % 97, 1, 50),
  'sawtooth of a site': lambda rng: falling(rng) + 2 * (1 - STEPS % 24 / 24),
  'slow rise': lambda rng: falling(rng) + STEPS / 500,
  'constant': lambda rng: np.zeros(len(STEPS)),
}


@pytest.mark.parametrize('name', HEALTHY)
def test_a_healthy_run_has_no_spike(name):
  rng = np.random.default_rng(0)
  assert not reports(HEALTHY[name](rng), HEALTHY[name](rng))


@pytest.mark.parametrize('factor', [1.4, 22])
def test_a_spike_is_reported_at_its_start_and_at_its_end(factor):
  rng = np.random.default_rng(1)
  spike = np.where((STEPS >= 700) & (STEPS <= 760), factor, 1)
  start, end = reports(falling(rng) * spike, falling(rng), falling(rng) * spike)
  assert (start.first_step, start.islands, start.is_over) == (
    700,
    (0, 2),
    False,
  )
  assert start.last_step < 710
  assert (end.first_step, end.islands, end.is_over) == (700, (0, 2), True)
  assert 760 <= end.last_step <= 763
  assert end.loss / end.usual_loss == pytest.approx(factor, rel=0.1)


@pytest.mark.parametrize(('data', 'count'), [('ab', 0), ('aa', 1)])
def test_only_a_site_with_other_data_excuses_a_rise(data, count):
  rng = np.random.default_rng(2)
  newcomer = np.where(STEPS < 700, np.nan, 3 * falling(rng))
  pulled = falling(rng) + (STEPS > 710)
  found = reports(pulled, newcomer, data=data)
  assert len({x.first_step for x in found}) == count
