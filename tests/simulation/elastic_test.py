"""The synchronous job that runs are compared with, on paper."""

import dataclasses
import itertools

from absl.testing import absltest

from diloco_jax.chaos import plan
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.simulation import elastic

JOB = elastic.ElasticSettings(
  all_reduce_s=0.5, notice_s=4, regroup_s=6, away_s=20, checkpoint_steps=5
)


EQUAL = ComputeSettings()


def made(compute=EQUAL, faults=(), count=10, islands=4):
  return list(
    elastic.steps(compute, JOB, islands=islands, count=count, faults=faults)
  )


class ElasticTest(absltest.TestCase):
  def test_everyone_waits_for_the_slowest(self):
    found = made(ComputeSettings(speeds=(1.0, 0.5, 1.0, 1.0)))
    self.assertEqual([x.at for x in found], [2.5 * k for k in range(1, 11)])
    self.assertEqual({x.islands for x in found}, {4})

  def test_a_death_stops_all_and_costs_the_steps_since_the_checkpoint(self):
    death = plan.Fault(11.0, plan.CRASH_ISLAND, 2)
    found = made(faults=(death,), count=30)
    numbers = [x.number for x in found]
    # Seven steps in 10.5 s; noticed and formed anew at 21 s, from step 5 on.
    self.assertEqual(numbers[:9], [1, 2, 3, 4, 5, 6, 7, 6, 7])
    self.assertEqual(found[7].at, 22.5)
    self.assertEqual(found[7].islands, 3)
    # It could take part again at 31 s; the groups are formed anew once more.
    again = next(x for x in found[8:] if x.islands == 4)
    self.assertEqual(again.at, 31.5 + 6 + 1.5)

  def test_one_that_is_back_at_once_is_in_the_new_groups(self):
    death = plan.Fault(11.0, plan.CRASH_ISLAND, 2)
    job = dataclasses.replace(JOB, away_s=4)
    found = list(
      elastic.steps(EQUAL, job, islands=4, count=30, faults=(death,))
    )
    self.assertEqual({x.islands for x in found}, {4})
    # 11 s, noticed after 4, formed anew in 6: the only pause there is.
    gaps = [b.at - a.at for a, b in itertools.pairwise(found)]
    self.assertEqual([x for x in gaps if x != 1.5], [12.0])

  def test_other_faults_are_not_its_own(self):
    slow = plan.Fault(3.0, plan.STRAGGLER, 0, lasts=5.0)
    self.assertEqual(made(faults=(slow,)), made())


if __name__ == '__main__':
  absltest.main()
