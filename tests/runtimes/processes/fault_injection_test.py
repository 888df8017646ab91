"""What a run under faults is held to."""

from absl.testing import absltest

from diloco_jax.chaos import criteria as criteria_lib
from diloco_jax.chaos import real


def death(t_s, back_s, first_merge_s, target='island_1'):
  return {
    'kind': 'death', 'target': target, 't_s': t_s, 'back_s': back_s,
    'first_merge_s': first_merge_s,
  }  # fmt: skip


def failed(criteria=None, **changes):
  """Names of the criteria that a run of four islands misses."""
  summary = {
    'faults': [death(100.0, 10.0, 12.0)], 'train_s': 1000.0, 'wall_s': 1010.0,
    'goodput': 0.95, 'islands_live_in_rounds': 3.9, 'islands_participating': 3.8,
  }  # fmt: skip
  criteria = criteria or real.Criteria(0.95, 0.85, 0.9)
  found = criteria_lib.checks(summary | changes, criteria, 4)
  return [x.name for x in found if not x.ok]


class VerdictTest(absltest.TestCase):
  def test_each_criterion_can_be_missed(self):
    self.assertEmpty(failed())
    self.assertEqual(failed(goodput=0.94), ['goodput_of_bound'])
    self.assertEqual(
      failed(islands_live_in_rounds=3.3, islands_participating=3.2), ['live']
    )
    self.assertEqual(failed(islands_participating=3.4), ['participating'])
    self.assertEqual(
      failed(faults=[death(100.0, 10.0, None)]), ['all_merge_again']
    )

  def test_who_never_comes_back_is_missed(self):
    away = [death(100.0, None, None)]
    only = real.Criteria()
    self.assertEqual(failed(only, faults=away), ['all_merge_again'])
    # It had no time to.
    self.assertEmpty(failed(only, faults=[death(990.0, None, None)]))

  def test_the_bound_is_less_the_time_of_restarts(self):
    summary = {
      'train_s': 1000.0,
      'faults': [
        death(100.0, 40.0, 50.0), death(900.0, None, None),
        death(500.0, 99.0, 99.0, 'syncer'),
      ],
    }  # fmt: skip
    self.assertAlmostEqual(
      criteria_lib.goodput_bound(summary, 4), 1 - 140 / 4000
    )


if __name__ == '__main__':
  absltest.main()
