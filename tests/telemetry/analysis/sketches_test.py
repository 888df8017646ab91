"""Bounded summaries, compared with computations on all values."""

import random

import numpy as np
import pytest

from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.telemetry import samples
from diloco_jax.telemetry.analysis import sketches


def curves_of(losses):
  curves = sketches.Curves()
  for k, loss in enumerate(losses):
    curves.add({'step': k, 'steps': 1, 'loss': loss})
  return curves


def test_a_short_curve_is_exact():
  losses = [3.0, None, 2.5, 40.0, 2.0]
  assert [x['loss'] for x in curves_of(losses).rows()] == losses


def test_a_long_curve_keeps_spikes_sums_and_its_end_but_not_its_noise():
  losses = np.random.default_rng(0).normal(3, 0.05, 30_001).tolist()
  losses[12_345] = 4.0
  losses[23_456] = 1.0
  rows = curves_of(losses).rows()
  assert 100 <= len(rows) <= 200
  assert sum(x['steps'] for x in rows) == len(losses)
  assert (rows[-1]['step'], rows[-1]['loss']) == (30_000, losses[-1])
  spikes = [x for x in rows[:-1] if abs(x['loss'] - 3) > 0.03]
  assert [x['loss'] for x in spikes] == [4.0, 1.0]
  assert [x['step'] for x in spikes] == pytest.approx([12_345, 23_456], abs=300)


@pytest.mark.parametrize(('count', 'error'), [(1000, 1e-12), (20_000, 0.005)])
def test_quantiles(count, error):
  values = np.random.default_rng(0).lognormal(0, 1, count)
  quantiles = sketches.Quantiles()
  for x in values.tolist():
    quantiles.add(x)
  for share in (0, 0.5, 0.99, 1):
    assert quantiles.at(share) == pytest.approx(
      np.quantile(values, share), rel=error
    )
  assert len(quantiles._counts) < 2000


def test_a_timeline_keeps_every_pause():
  rng = np.random.default_rng(0)
  gaps = rng.uniform(1, 1.1, 30_000)
  gaps[rng.choice(np.arange(1, 30_000), 900, replace=False)] = 20
  timeline = sketches.Timeline()
  for t_s in np.cumsum(gaps).tolist():
    timeline.add(t_s)
  begins, ends = timeline.spans()
  assert np.count_nonzero(begins[1:] - ends[:-1] > 10) == 900
  assert len(begins) < 2500


def test_slots_behave_like_a_set():
  rng = random.Random(0)
  slots = tape_reader.Slots()
  plain = set()
  for _ in range(1000):
    name = rng.choice(['add', 'add', 'add', 'discard'])
    slot = rng.randrange(-1, 12)
    for x in (slots, plain):
      getattr(x, name)(slot)
    assert sorted(tape_reader.Slots(slots)) == sorted(plain)
    assert slots == plain


def test_repeats_are_exact_while_accounts_stay_short():
  rng = random.Random(0)
  who = {'island': 0, 'incarnation': 1}
  reading = samples.Reading()
  reading.on_tape(
    dict(who, kind='admitted', begin=0, samples_per_step=1, first_step=0)
  )
  read = []
  for step in range(0, 3000, 10):
    begin = rng.randrange(2000)
    end = begin + rng.randint(1, 9)
    read += range(begin, end)
    reading.on_tape(
      dict(
        who,
        kind='samples_offered',
        lane=1,
        begin=begin,
        end=end,
        spent_step=step - 3,
      )
    )
    reading.on_tape(dict(who, kind='samples_taken', step=step))
  assert reading.repeats({(0, 1): 3000}) == len(read) - len(set(read)) > 0
  assert len(reading.accounts[0, 1].ranges) < 12
