"""When what died is started again."""

from absl.testing import absltest

from diloco_jax.config.schema import RestartOptions
from diloco_jax.roles.backoff import Restarts

OPTIONS = RestartOptions(
  backoff_first_s=1.0, backoff_max_s=5.0, forgive_s=60.0, tries_max=4
)


class RestartsTest(absltest.TestCase):
  def test_waits_grow_up_to_the_longest_and_then_it_is_given_up(self):
    place = Restarts(OPTIONS)
    waits = []
    for _ in range(4):
      place.started()
      place.works(100.0)
      planned = place.died(101.0)
      waits.append(planned.at_s - 101.0)
    self.assertEqual(waits, [1.0, 2.0, 4.0, 5.0])
    place.started()
    self.assertEqual(place.died(101.0), (5, None))

  def test_good_behaviour_is_rewarded(self):
    place = Restarts(OPTIONS)
    for began in (0.0, 100.0, 200.0, 300.0, 400.0, 500.0):
      place.started()
      place.works(began)
      place.works(began + 50.0)
      self.assertEqual(place.died(began + 60.0), (1, began + 61.0))

  def test_to_take_long_to_start_is_no_good_behaviour(self):
    place = Restarts(OPTIONS)
    for began in (0.0, 1000.0, 2000.0, 3000.0):
      place.started()
      self.assertIsNotNone(place.died(began + 900.0).at_s)
    place.started()
    self.assertIsNone(place.died(4900.0).at_s)

  def test_switched_off(self):
    place = Restarts(RestartOptions(enabled=False))
    place.started()
    self.assertIsNone(place.died(1.0).at_s)

  def test_never_given_up(self):
    place = Restarts(RestartOptions(tries_max=0, backoff_max_s=2.0))
    for _ in range(50):
      place.started()
      self.assertIsNotNone(place.died(1.0).at_s)


if __name__ == '__main__':
  absltest.main()
