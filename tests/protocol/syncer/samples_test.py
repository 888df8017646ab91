"""What the syncer lends, to whom, and how much (rule 11)."""

from absl.testing import absltest

from diloco_jax.protocol.syncer.data import samples
from tests.protocol.regression_test import play
from tests.protocol.regression_test import syncer


def alone(batch=10):
  """One island in a run of two places."""
  player, _ = syncer(f"""
    syncer islands=1 islands_max=2 sizes=1 period=4
    seeded
    hello 0 nonce=a batch={batch} borrows=yes
    report 0.1 versions=v0 state=restoring
  """)
  return player


def offers(player, commands):
  return [x.partition('=')[2] for x in play(player, commands) if 'Offer' in x]


class LendingTest(absltest.TestCase):
  def test_a_period_that_is_behind_is_offered_until_it_is_taken(self):
    player, first = alone(), ['1 samples=from 0 to 40 of lane 1']
    self.assertEmpty(offers(player, 'report 0.1 step=3'))
    self.assertEqual(offers(player, 'report 0.1 step=4'), first)
    self.assertEmpty(offers(player, 'at 4\nreport 0.1 step=5'))
    self.assertEqual(offers(player, 'at 8\nreport 0.1 step=6'), first)
    # Steps 7 to 10 read the loan: after step 12 its own lane is at 80.
    self.assertEmpty(offers(player, 'report 0.1 step=11 taken=1@6'))
    self.assertEqual(
      offers(player, 'report 0.1 step=12 taken=1@6'),
      ['2 samples=from 40 to 80 of lane 1'],
    )

  def test_who_is_never_merged_gets_so_many_loans_and_no_more(self):
    player, made = alone(), []
    for k in range(3 * samples.RANGES_MAX):
      step = 8 * k + 4
      made += offers(player, f'report 0.1 step={step} taken={k}@{step - 8}')
    self.assertLen(made, samples.RANGES_MAX // 2)

  def test_absurd_numbers_use_up_no_other_lane(self):
    (offer,) = offers(alone(), f'report 0.1 step={2**62}')
    self.assertEqual(offer, '1 samples=from 0 to 10240 of lane 1')
    self.assertEmpty(offers(alone(batch=2**62), 'report 0.1 step=4'))

  def test_a_lane_is_not_lent_if_nobody_knows_how_far_it_was_read(self):
    for batch, count in ((10, 1), (0, 0)):
      commands = f"""
        hello 1 nonce=b batch={batch} borrows=yes
        report 1.1 versions=v0 state=restoring
        leave 1.1
        tick
        report 0.1 step=4
      """
      self.assertLen(offers(alone(), commands), count)


if __name__ == '__main__':
  absltest.main()
