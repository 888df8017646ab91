"""The model of fleets, against what can be computed by hand."""

import dataclasses

from absl.testing import absltest
from absl.testing import parameterized
import numpy as np

from diloco_jax.planner.fleet import lock_step
from diloco_jax.planner.fleet import model
from diloco_jax.planner.fleet import scavenging
from diloco_jax.planner.fleet import search as search_lib
from diloco_jax.planner.fleet import settings
from diloco_jax.planner.fleet import timelines
from diloco_jax.planner.fleet import utilisation
from experiments.studies.fleet.table1 import run as table1

DAY_S = 86400.0
JOB = settings.Job()
CALM = settings.Fleet(chips=64, islands=4, chip_mtbi_s=1e18)


def run(fleet, name, **changes):
  method = dataclasses.replace(settings.PAPERS[name])
  return model.simulate(fleet, JOB, method, horizon_s=DAY_S, **changes)


def spans(timeline):
  return list(
    zip(timeline.begins.tolist(), timeline.ends.tolist(), strict=True)
  )


def there(horizon_s, *strikes, outage_s):
  moments = np.array(strikes, float)
  return timelines.restarting(
    moments, np.full(len(moments), outage_s), horizon_s, 1.0
  )


class TimelinesTest(absltest.TestCase):
  def test_restarting(self):
    # The second strikes while the island stands still.
    found = there(100.0, 10.5, 12.0, 50.0, outage_s=5.0)
    self.assertEqual(spans(found), [(0, 10), (15.5, 49.5), (55, 100)])
    self.assertEqual((found.interruptions, found.lost_s), (2, 1.0))

  def test_elastic(self):
    found = timelines.elastic(
      np.array([10.0, 60.0]), np.array([20.0, 4.0]), 100.0, 1.0,
      slices=4, reconfigure_s=5.0, rejoin_within_s=10.0,
    )  # fmt: skip
    # Back at 30, taken in at 40; the second is back within its own pause.
    self.assertEqual(spans(found), [(0, 10), (15, 40), (45, 60), (65, 100)])
    self.assertEqual(found.capacity.tolist(), [1.0, 0.75, 1.0, 1.0])
    self.assertEqual(found.interruptions, 2)

  def test_an_interruption_spares_the_pause_for_a_return(self):
    found = timelines.elastic(
      np.array([10.0, 35.0]), np.array([20.0, 50.0]), 60.0, 1.0,
      slices=4, reconfigure_s=5.0, rejoin_within_s=10.0,
    )  # fmt: skip
    self.assertEqual(spans(found), [(0, 10), (15, 35), (40, 60)])
    self.assertEqual(found.capacity.tolist(), [1.0, 0.75, 0.75])

  def test_recoveries_have_the_mean_asked_for(self):
    rng = np.random.default_rng(0)
    found = timelines.recoveries(CALM, 600.0, 100_000, rng)
    self.assertAlmostEqual(found.mean() / 600.0, 1.0, delta=0.01)


class LockStepTest(absltest.TestCase):
  def test_others_wait_for_who_was_away(self):
    away = there(40.0, 11.0, outage_s=6.0)
    always = there(40.0, outage_s=0.0)
    found = lock_step.waiting((away, always), 5.0, 40.0)
    # Rounds end at 5 and 10; the third ends at 15 for one, at 21 for all.
    self.assertEqual(spans(found[0]), [(0, 11), (17, 40)])
    self.assertEqual(spans(found[1]), [(0, 15), (21, 40)])

  def test_absences_within_one_round_are_shared(self):
    one, other = (there(40.0, x, outage_s=6.0) for x in (1.0, 3.0))
    found = lock_step.waiting((one, other), 20.0, 40.0)
    self.assertEqual([sum(b - a for a, b in spans(x)) for x in found], [34, 34])

  def test_the_slowest_sets_the_pace(self):
    fleet = dataclasses.replace(CALM, speeds=(1.0, 1.0, 1.0, 0.5))
    self.assertEqual(lock_step.round_steps(fleet, 3, 0), (6.0, 3.75))
    self.assertAlmostEqual(run(fleet, 'streaming_diloco').goodput, 0.625)
    self.assertAlmostEqual(run(fleet, 'decoupled_diloco').goodput, 1.0)


class GoodputTest(parameterized.TestCase):
  @parameterized.parameters(*settings.METHODS)
  def test_nothing_interrupted(self, name):
    outcome = run(CALM, name)
    self.assertAlmostEqual(outcome.goodput, 1.0)
    self.assertAlmostEqual(outcome.uptime, 1.0)
    self.assertEqual((outcome.interruptions, outcome.standstills), (0, 0))

  @parameterized.product(
    name=(settings.DATA_PARALLEL, settings.ELASTIC),
    chips=(150_000, 1_200_000),
  )
  def test_one_island_is_as_the_closed_form(self, name, chips):
    fleet = settings.Fleet(chips=chips)
    found = [run(fleet, name, seed=seed).goodput for seed in range(5)]
    wanted = table1.expected_goodput(
      fleet, chips, name == settings.ELASTIC, 1.0
    )
    self.assertAlmostEqual(np.mean(found), wanted, delta=0.01)

  def test_the_closed_form_itself(self):
    fleet = settings.Fleet(
      chip_mtbi_s=1000.0, restart_s=100.0, reconfigure_s=50.0,
      rejoin_within_s=0.0, away_s=0.0,
    )  # fmt: skip
    one = table1.expected_goodput(fleet, 10, False, 1e-6)
    self.assertAlmostEqual(one, 0.5, places=6)  # 100 s up, 100 s down
    # Every interruption makes two pauses of 50 s.
    two = table1.expected_goodput(fleet, 10, True, 1e-6)
    self.assertAlmostEqual(two, 0.5, places=6)

  def test_more_islands_are_fewer_chips_each(self):
    split = settings.Fleet(chips=1_200_000, islands=8)
    whole = settings.Fleet(chips=150_000)
    self.assertAlmostEqual(
      run(split, 'decoupled_diloco').goodput,
      run(whole, 'data_parallel_elastic').goodput,
      delta=0.01,
    )

  def test_a_region_cut_off(self):
    link = settings.Link(cut_s=DAY_S / 10)
    wanted = {
      'data_parallel': 0.9, 'data_parallel_elastic': 0.975,
      'streaming_diloco': 0.9, 'decoupled_diloco': 1.0,
    }  # fmt: skip
    for name, goodput in wanted.items():
      with self.subTest(name):
        found = run(CALM, name, link=link).goodput
        self.assertAlmostEqual(found, goodput, places=3)


class UtilisationTest(parameterized.TestCase):
  ONE_LAYER = settings.Job(parameters=1e9, layers=1, step_s=2.0)

  def test_any_bandwidth(self):
    for method in settings.PAPERS.values():
      for gbit_s in (0.0, 1e9):
        found = utilisation.utilisation(JOB, method, settings.Link(gbit_s))
        self.assertAlmostEqual(found, 1.0, places=4)

  def test_one_layer_waits_for_all_of_its_exchange(self):
    # 16 Gbit over 4 Gbit/s: 4 s, after each step or after each ten.
    link = settings.Link(4.0)
    together = settings.PAPERS[settings.DATA_PARALLEL]
    apart = settings.Method(settings.DILOCO, 10, 1, 0)
    for method, wanted in ((together, 2 / 6), (apart, 20 / 24)):
      found = utilisation.utilisation(self.ONE_LAYER, method, link)
      self.assertAlmostEqual(found, wanted)

  def test_overlap_hides_so_many_steps(self):
    link = settings.Link(4.0)
    for overlap, wanted in ((0, 20 / 24), (1, 20 / 22), (2, 1.0)):
      method = settings.Method(settings.STREAMING, 10, 1, overlap)
      found = utilisation.utilisation(self.ONE_LAYER, method, link)
      self.assertAlmostEqual(found, wanted)

  def test_latency_counts_both_ways(self):
    method = settings.PAPERS[settings.DATA_PARALLEL]
    link = settings.Link(latency_s=0.5)
    found = utilisation.utilisation(self.ONE_LAYER, method, link)
    self.assertAlmostEqual(found, 2 / 3)


class ScavengingTest(absltest.TestCase):
  def hours_for(self, together, **extra):
    rng = np.random.default_rng(0)
    return scavenging.hours_for(100.0, scavenging.Extra(**extra), together, rng)

  def test_islands_only_gain(self):
    self.assertEqual(self.hours_for(False), 100.0)
    # Half of the work at the usual speed, half at four times that.
    self.assertAlmostEqual(self.hours_for(False, share=3.0), 62.5)
    whole = self.hours_for(False, share=3.0, from_work=0.0)
    self.assertAlmostEqual(whole, 25.0)

  def test_a_job_that_pauses_pays(self):
    extra = {'share': 1.0, 'stays_h': 0.1, 'move_all_h': 0.02}
    more = self.hours_for(True, **extra) - self.hours_for(False, **extra)
    # 25 hours have some 250 changes, each of half of the state.
    self.assertAlmostEqual(more, 2.5, delta=0.3)


class PlanningTest(absltest.TestCase):
  def choose(self, **search):
    fleet = settings.Fleet(chips=1_200_000)
    wanted = settings_of(**search)
    found = search_lib.choices(
      fleet, JOB, settings.PAPERS[settings.DECOUPLED], settings.ANY_LINK,
      wanted, horizon_s=DAY_S / 4,
    )  # fmt: skip
    return search_lib.best(found, wanted)

  def test_it_does_what_is_asked(self):
    easy = self.choose(goodput=0.5, gbit_s=0.0)
    self.assertEqual((easy.method.period, easy.method.codec), (24, 'bf16'))
    narrow = self.choose(goodput=0.8, gbit_s=0.5)
    self.assertGreaterEqual(narrow.outcome.goodput, 0.8)
    self.assertLessEqual(narrow.outcome.gbit_s, 0.5)
    self.assertEqual(narrow.method.codec, 'int4')

  def test_nothing_does_the_impossible(self):
    self.assertIsNone(self.choose(goodput=0.999))
    self.assertIsNone(self.choose(goodput=0.5, gbit_s=1e-3))


def settings_of(**search):
  return search_lib.Search(**search)


if __name__ == '__main__':
  absltest.main()
