"""The spike detector, on spikes and on healthy runs that look unusual."""

import numpy as np
import pytest

from diloco_jax.telemetry.analysis import spikes

STEPS = np.arange(1, 1501)
PERIOD = 8


def falling(rng, noise=0.02):
  return (2 + 8 * STEPS**-0.4) * (1 + noise * rng.normal(size=len(STEPS)))


def with_rare_rows(rng):
  return falling(rng) + 10 * (rng.random(len(STEPS)) < 0.1)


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
  'rare hard rows': with_rare_rows,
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


@pytest.mark.parametrize(('factor', 'steps'), [(5, 5), (50, 3)])
def test_a_hard_batch_hides_no_longer_or_higher_spike(factor, steps):
  losses = np.where(STEPS == 680, 5.0, 1.0)
  losses[699 : 699 + steps] = factor
  assert {x.first_step for x in reports(losses)} == {700}


@pytest.mark.parametrize(('data', 'count'), [('ab', 0), ('aa', 1)])
def test_only_a_site_with_other_data_excuses_a_rise(data, count):
  rng = np.random.default_rng(2)
  newcomer = np.where(STEPS < 700, np.nan, 3 * falling(rng))
  pulled = falling(rng) + (STEPS > 710)
  found = reports(pulled, newcomer, data=data)
  assert len({x.first_step for x in found}) == count


@pytest.mark.parametrize('restart', ['', 'island', 'syncer'])
def test_only_a_lower_loss_ends_a_spike(restart):
  detector, found = spikes.Detector(PERIOD), []
  for step in range(3100):
    if step == 200 and restart == 'syncer':
      saved, detector = detector.to_json(), spikes.Detector(PERIOD)
      detector.restore(saved)
    incarnation = 2 if restart and step >= 200 else 1
    loss = 10 if 100 <= step < 3000 else 1
    found.append(detector.add(0, incarnation, step, loss))
  ends = [(x.first_step, x.last_step, x.is_over) for x in found if x]
  assert ends == [(100, 105, False), (100, 2151, False), (100, 3001, True)]


def test_an_island_that_leaves_has_not_recovered():
  leaving = np.select([STEPS < 100, STEPS < 200], [1, 10], np.nan)
  _, end = reports(leaving, np.ones(len(STEPS)))
  assert end.is_abandoned and not end.is_over


@pytest.mark.parametrize(
  ('is_present', 'factor'),
  [(STEPS % (3 * PERIOD) == 0, 1.4), (STEPS > 695, 10)],
)
def test_an_idle_or_joining_site_hides_no_spike(is_present, factor):
  own = falling(np.random.default_rng(3)) * np.where(STEPS >= 700, factor, 1)
  found = reports(own, np.where(is_present, 1, np.nan), data='ab')
  assert found[0].first_step == 700
