"""The swarm: seeds are runs, runs are deterministic, faults strike."""

import collections
import os
import subprocess
import sys

from absl.testing import absltest
import pytest

from diloco_jax.chaos import plan
from diloco_jax.runtimes.virtual.engine import scenario as scenario_lib
from diloco_jax.simulation import command
from diloco_jax.simulation import swarm
from diloco_jax.simulation.checks import coverage
from diloco_jax.simulation.command import Trace
from tests import releases

FIRST_SEEDS, SEEDS = 20, 200
SLOW_SEEDS = 500


def trace_of(seed):
  trace = Trace()
  outcome = swarm.run(swarm.draw(seed), observers=(trace,))
  return trace.digest, outcome


class SwarmTest(absltest.TestCase):
  def test_the_first_seeds_pass(self):
    self.check_seeds(range(FIRST_SEEDS), jobs=1)

  @pytest.mark.integration
  @pytest.mark.extended
  def test_more_seeds_pass(self):
    self.check_seeds(range(FIRST_SEEDS, SEEDS), jobs=os.cpu_count())

  def check_seeds(self, wanted, jobs):
    """They pass, and enough happens in each."""
    seeds = 0
    for part in command.parts(command.TIMING, wanted, jobs):
      self.assertEqual(part.failures, ())
      self.assertEqual(part.too_few, ())
      seeds += part.seeds
    self.assertLen(wanted, seeds)

  @pytest.mark.integration
  def test_a_seed_is_one_run(self):
    for seed in (1, 2, 3):
      digest, outcome = trace_of(seed)
      again, _ = trace_of(seed)
      self.assertEqual(digest, again)
      self.assertGreaterEqual(outcome.events, swarm.EVENTS_MIN)
    self.assertNotEqual(trace_of(1)[0], trace_of(2)[0])

  @pytest.mark.integration
  def test_hashes_of_strings_change_nothing(self):
    code = (
      'from tests.simulation import swarm_test;'
      'print([swarm_test.trace_of(x)[0] for x in (4, 5, 6)])'
    )
    told = {
      subprocess.run(
        [sys.executable, '-c', code],
        env={**os.environ, 'PYTHONHASHSEED': seed},
        capture_output=True,
        text=True,
        check=True,
      ).stdout
      for seed in ('0', '1')
    }
    self.assertLen(told, 1)

  def test_few_seeds_are_fault_free_and_every_kind_is_drawn(self):
    kinds = collections.Counter()
    free = 0
    for seed in range(2000):
      faults = swarm.draw(seed).faults
      free += not faults
      kinds.update({x.kind for x in faults})
    self.assertBetween(free, 1, 100)
    self.assertSameElements(kinds, plan.KINDS)

  def test_most_seeds_have_the_default_rules_and_report_losses(self):
    drawn = [swarm.draw(seed) for seed in range(SEEDS)]
    default = [x for x in drawn if x.settings.pools]
    self.assertGreater(len(default), SEEDS / 2)
    self.assertTrue(all(x.compute.loss_slopes for x in default))

  def test_a_scenario_survives_json(self):
    for seed in range(50):
      scenario = swarm.draw(seed)
      again = scenario_lib.from_json(scenario_lib.to_json(scenario))
      self.assertEqual(again, scenario)


@pytest.mark.extended
class SlowSwarmTest(absltest.TestCase):
  def test_five_hundred_seeds_pass(self):
    (first,) = releases.seeds('simulator', 1)
    tally = coverage.Tally()
    for part in command.parts(
      command.TIMING, range(first, first + SLOW_SEEDS), os.cpu_count() or 1
    ):
      self.assertEqual(part.failures, ())
      tally.add(part.tally)
    for kind in plan.KINDS:
      self.assertGreater(tally.kinds[kind], 0, kind)


if __name__ == '__main__':
  absltest.main()
