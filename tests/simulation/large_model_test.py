"""`lm_12b` survives a rejoin, a restart and its end on the advised link."""

import dataclasses
import functools
import pathlib
import runpy

from absl.testing import absltest
import pytest

SCRIPT = (
  pathlib.Path(__file__).resolve().parents[2]
  / 'experiments/benchmarks/simulation/large_model.py'
)


@functools.cache
def script():
  return runpy.run_path(str(SCRIPT))


def simulate(case):
  """Returns the results without and with `adaptive_timeouts`."""
  base = script()['planned']()
  # Fewer heartbeats and ticks shorten the test. No timeout changes.
  limits = dataclasses.replace(
    base.settings.limits, report_every_s=10.0, tick_s=4.0
  )
  settings = dataclasses.replace(base.settings, limits=limits)
  base = dataclasses.replace(base, settings=settings)
  return [
    script()['simulate'](base, case, adaptive_timeouts=x) for x in (False, True)
  ]


@pytest.mark.slow
@pytest.mark.untimed
class LargeModelTest(absltest.TestCase):
  def test_rejoin_restart_and_final_merges(self):  # One test traces one step.
    with self.subTest('rejoin'):
      released, adaptive = simulate('Rejoin')
      self.assertIsNotNone(released.caught_up_s)  # Revision 4 suffices.
      self.assertIsNotNone(adaptive.caught_up_s)
      self.assertEqual(adaptive.final, adaptive.pairs)
    with self.subTest('restart'):
      released, adaptive = simulate('Syncer restart')
      self.assertGreater(released.older, 0)
      self.assertEqual(adaptive.older, 0)
      self.assertIsNotNone(adaptive.caught_up_s)
      self.assertEqual(adaptive.final, adaptive.pairs)
    with self.subTest('final merges'):
      released, adaptive = simulate('Final merges, `sync.stop=rounds`')
      self.assertLess(released.final, released.pairs)
      self.assertEqual(adaptive.final, adaptive.pairs)


if __name__ == '__main__':
  absltest.main()
