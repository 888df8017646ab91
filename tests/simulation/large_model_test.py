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
  base = script()['planned']()
  # Fewer heartbeats and ticks shorten the test. No timeout changes.
  limits = dataclasses.replace(
    base.settings.limits, report_every_s=10.0, tick_s=4.0
  )
  settings = dataclasses.replace(base.settings, limits=limits)
  base = dataclasses.replace(base, settings=settings)
  return script()['simulate'](base, case)


@pytest.mark.slow
@pytest.mark.untimed
class LargeModelTest(absltest.TestCase):
  def test_rejoin_restart_and_final_merges(self):  # One test traces one step.
    with self.subTest('rejoin'):
      result = simulate('Rejoin')
      self.assertIsNotNone(result.caught_up_s)
      self.assertEqual(result.final, result.pairs)
    with self.subTest('restart'):
      result = simulate('Syncer restart')
      self.assertEqual(result.older, 0)
      self.assertIsNotNone(result.caught_up_s)
      self.assertEqual(result.final, result.pairs)
    with self.subTest('final merges'):
      result = simulate('Final merges, `sync.stop=rounds`')
      self.assertEqual(result.final, result.pairs)


if __name__ == '__main__':
  absltest.main()
