"""Numeric mode: arrays of production in the simulated world."""

import contextlib
import dataclasses
import functools
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax import algorithm as A
from diloco_jax.algorithm import exchange
from diloco_jax.algorithm.checked_rule import CheckedRule
from diloco_jax.chaos import plan
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.devices import Held
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.protocol.settings import Limits
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer.guard import outliers
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.simulation import numeric
from diloco_jax.simulation import swarm
from diloco_jax.simulation.command import Trace
from tests import releases

pytestmark = pytest.mark.integration

SEEDS = 10
# Islands are sent steps of four bits, and the syncer goes back to a snapshot:
# it must know what they hold, which is not Θ.
PINNED = (21, 58)
SLOW_SEEDS = 30


def traced(seed):
  trace = Trace()
  scenario = numeric.draw(seed)
  outcome = swarm.run(
    scenario, contents=numeric.ToyContents(scenario), observers=(trace,)
  )
  return trace.digest, outcome


def three_islands(steps, fault):
  part = numeric.partition(2)
  settings = Settings(
    islands=3, sizes=part.sizes, fingerprint=part.fingerprint, config_hash='c',
    period=4, overlap=1, steps=steps,
  )  # fmt: skip
  scenario = Scenario(seed=1, settings=settings, faults=(fault,))
  contents = numeric.ToyContents(scenario)
  return swarm.run(
    scenario,
    contents=contents,
    watch=lambda books: numeric.ValuesAreTrue(contents, books, 'rebase'),
  )


class NumericTest(parameterized.TestCase):
  @parameterized.parameters(*range(SEEDS), *PINNED)
  def test_seed_passes(self, seed):
    self.assertIsNone(numeric.run_seed(seed).failure)

  def test_a_seed_is_one_run_to_the_bit(self):
    # The trace has the digest of every merge.
    digest, outcome = traced(3)
    self.assertGreater(outcome.merges, 0)
    self.assertEqual(traced(3)[0], digest)

  def test_every_contribution_is_checked(self):
    checked = []
    real = numeric.ValuesAreTrue._compare

    def count(self, *args):
      checked.append(args)
      real(self, *args)

    with mock.patch.object(numeric.ValuesAreTrue, '_compare', count):
      seed = next(
        x for x in range(50) if numeric.draw(x).settings.adopt == 'rebase'
      )
      numeric.run_seed(seed, sparse=False)
    self.assertGreater(len(checked), 20)

  @parameterized.parameters(0.0, 2.0)
  def test_a_wrong_shift_is_found(self, share):
    # Of the own steps in a version, none or twice as many are taken back.
    real = CheckedRule.receive

    def wrong(rule, local, merge, state):
      sent = {name: share * x for name, x in merge.sent.items()}
      return real(rule, local, merge._replace(sent=sent), state)

    with mutated(CheckedRule, 'receive', wrong):
      failures = (numeric.run_seed(x).failure for x in range(SEEDS))
      found = any(x and x.checker == 'ValuesAreTrue' for x in failures)
    self.assertTrue(found)

  @parameterized.parameters(*PINNED)
  def test_a_schedule_that_loses_its_position_is_found(self, seed):
    # One seed recovers without a snapshot, the other with an older one.
    with mock.patch.object(A, 'caught_up', lambda tx, state, *_: state):
      failure = numeric.run_seed(seed).failure
    self.assertIn('the outer schedule', failure.sentence)

  def test_a_checkpoint_may_merge_older_steps_last(self):
    self.assertIsNone(numeric.run_seed(38).failure)


@contextlib.contextmanager
def mutated(owner, name, function):
  """Replaces a function of the exchange, and shares no program with other tests."""
  with (
    mock.patch.object(owner, name, function),
    mock.patch.object(programs, '_shared', functools.cache(programs.Programs)),
  ):
    yield


class SparseTest(parameterized.TestCase):
  SEEDS = (10, 11, 16, 18, 19, 22, 24, 35, 37, 49)

  def failures(self):
    outcomes = (numeric.run_seed(x, sparse=True) for x in self.SEEDS)
    return (x.failure.sentence for x in outcomes if x.failure)

  def test_residuals_are_conserved(self):
    self.assertEmpty(list(self.failures()))

  def test_a_lost_residual_is_found(self):
    real = CheckedRule.receive

    def forgetful(rule, local, merge, state):
      return real(rule, local, merge, state)[0], state

    with mutated(CheckedRule, 'receive', forgetful):
      self.assertIn('carries a residual', next(self.failures()))

  def test_a_residual_that_a_checkpoint_repeats_is_found(self):
    part = numeric.partition(2)
    scenario = Scenario(
      seed=1,
      settings=Settings(
        islands=3, sizes=part.sizes, fingerprint=part.fingerprint,
        config_hash='c', period=4, overlap=1, steps=80,
        limits=Limits(checkpoint_every_s=20.0),
      ),
      faults=(plan.Fault(35.0, plan.CRASH_ISLAND, 0, 5.0, how='checkpoint'),),
    )  # fmt: skip

    def failure():
      contents = numeric.ToyContents(scenario, sparse=True)
      return swarm.run(
        scenario,
        contents=contents,
        watch=lambda books: numeric.ValuesAreTrue(contents, books, 'rebase'),
      ).failure

    self.assertIsNone(failure())
    with mutated(exchange, 'unsent', lambda residual, *_: residual):
      self.assertIn('carries a residual', failure().sentence)

  def test_a_residual_of_a_late_contribution_is_found(self):
    real = Exchange.delta

    def commit_at_once(self, capture):
      own = self.captures[capture]
      delta = own.held[programs.DELTA].arrays.values()
      residual = Held(programs.group(programs.RULE, delta))
      result = real(self, capture)
      self.fragments[own.fragment].held[programs.RULE] = residual
      return result

    with mock.patch.object(Exchange, 'delta', commit_at_once):
      self.assertIn('carries a residual', next(self.failures()))


class AwayTest(absltest.TestCase):
  def outcome(self):
    """One island of three is cut off for a hundred periods."""
    return three_islands(700, plan.Fault(40.0, plan.PARTITION, 0, 400.0))

  def test_the_work_of_many_steps_is_no_outlier(self):
    self.assertIsNone(self.outcome().failure)

  def test_a_guard_by_norm_alone_is_found(self):
    real = outliers.is_rejected

    def by_norm_alone(turn, contribution, norm):
      return real(turn, dataclasses.replace(contribution, c_steps=1), norm)

    with mock.patch.object(outliers, 'is_rejected', by_norm_alone):
      failure = self.outcome().failure
    self.assertIsNotNone(failure)
    self.assertIn('refused as an outlier', failure.sentence)


class QuarantineTest(absltest.TestCase):
  def outcome(self):
    """One island of three gives outliers until it is healed."""
    return three_islands(
      200, plan.Fault(60.0, plan.BAD_CONTRIBUTION, 0, how=plan.WILD)
    )

  def test_what_it_gives_afterwards_is_its_work_since(self):
    self.assertIsNone(self.outcome().failure)

  def test_parameters_that_stay_as_they_were_are_found(self):
    real = Exchange.adopt

    def keep(self, params, fragment, version):
      if version is None:
        return params
      return real(self, params, fragment, version)

    with mock.patch.object(Exchange, 'adopt', keep):
      failure = self.outcome().failure
    self.assertIsNotNone(failure)
    self.assertEqual(failure.checker, 'ValuesAreTrue')


@pytest.mark.extended
class SlowNumericTest(absltest.TestCase):
  def test_thirty_seeds_pass(self):
    for seed in releases.seeds('numeric', SLOW_SEEDS):
      self.assertIsNone(numeric.run_seed(seed).failure, seed)


if __name__ == '__main__':
  absltest.main()
