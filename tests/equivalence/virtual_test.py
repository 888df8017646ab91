"""The virtual runtime: the oracles of lock step, determinism, many islands."""

import dataclasses
import pathlib
import statistics
from unittest import mock

from absl.testing import absltest
import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax.chaos import plan
from diloco_jax.runs import assembly
from diloco_jax.simulation import replay
from experiments import in_process
from tests.equivalence import lock_step_test
from tests.equivalence import oracles
from tests.equivalence import toy


class InVirtualTime(absltest.TestCase):
  """Runs the tests of another class with simulated time."""

  def setUp(self):
    super().setUp()
    self.enter_context(
      mock.patch.object(toy, 'trained', toy.trained_in_virtual_time)
    )


@pytest.mark.slow
@pytest.mark.untimed
class PlainTrainingTest(InVirtualTime, lock_step_test.PlainTrainingTest):
  pass


@pytest.mark.slow
@pytest.mark.untimed
class DilocoTest(InVirtualTime, lock_step_test.DilocoTest):
  pass


@pytest.mark.slow
@pytest.mark.untimed
class StreamingDilocoTest(InVirtualTime, lock_step_test.StreamingDilocoTest):
  pass


@pytest.mark.slow
@pytest.mark.untimed
class RulesTest(InVirtualTime, lock_step_test.RulesTest):
  pass


@pytest.mark.slow
@pytest.mark.untimed
class DeterminismTest(InVirtualTime, lock_step_test.DeterminismTest):
  pass


class VirtualTest(absltest.TestCase):
  def test_diloco_is_what_the_oracle_says(self):
    task = toy.ToyTask()
    result = toy.trained_in_virtual_time(
      task, 'diloco', islands=3, steps=24, sync={'period': 6}
    )
    self.assertLess(
      lock_step_test.diloco_error(task, result), lock_step_test.TOLERANCE
    )

  @pytest.mark.integration
  def test_data_parallel_is_plain_training_on_the_whole_batch(self):
    class Doubled(toy.ToyTask):
      def batch(self, lane, position):
        one = super().batch
        halves = one(0, position), one(1, position)
        return jax.tree.map(lambda *x: np.concatenate(x), *halves)

    result = toy.trained_in_virtual_time(
      toy.ToyTask(), 'data_parallel', islands=2, steps=12
    )
    self.assertEqual(
      result.summary['tokens_trained'], 2 * 12 * toy.ROWS * toy.LENGTH
    )
    expected = oracles.plain(Doubled(), 12)[-1]
    self.assertLess(
      toy.difference(toy.flat(result.params), expected),
      lock_step_test.TOLERANCE,
    )

  @pytest.mark.integration
  def test_a_free_run_is_the_same_to_the_bit_and_can_be_replayed(self):
    sync = {'period': 4, 'fragments': 2}
    folder = pathlib.Path(self.create_tempdir().full_path) / 'run'
    run = toy.configured('decoupled_diloco', islands=3, steps=24, sync=sync)
    digests = set()
    for workdir in (folder, None):
      result = diloco_jax.run(toy.Evaluated(), run, 'virtual', workdir)
      digests.add(result.summary['params_digest'])
      self.assertEqual(result.summary['status'], 'ok')
      self.assertGreater(result.summary['islands_committed'], 2.5)
    self.assertLen(digests, 1)
    told = replay.replay(folder, set())
    self.assertLen(told, 4)
    task, params = diloco_jax.load(folder, toy.Evaluated())
    self.assertIsInstance(task, toy.Evaluated)
    jax.tree.map(np.testing.assert_array_equal, params, result.params)
    with self.assertRaisesRegex(errors.UserError, 'no exported model'):
      diloco_jax.load(folder / 'tape')
    with self.assertRaisesRegex(errors.UserError, 'no such directory'):
      diloco_jax.load(folder / 'typo')

  @pytest.mark.integration
  def test_async_diloco_is_what_the_oracle_says(self):
    self.check_async_diloco(shares_budget=True)
    self.check_async_diloco(shares_budget=False)

  def check_async_diloco(self, shares_budget):
    """The tape says who came when; the values must follow from that."""
    stop = {} if shares_budget else {'stop': 'rounds'}
    task = toy.ToyTask()
    run = toy.configured(
      'async_diloco', islands=3, steps=30,
      sync={'period': 6, 'dylu_min': 2, **stop}, outer={'lr': 0.5, 'momentum': 0.6},
    )  # fmt: skip
    speeds = {'speeds': (1.0, 0.7, 0.31)}
    result = in_process.run_in_virtual_time(
      task,
      run,
      world_of=lambda calm: dataclasses.replace(
        calm, compute=dataclasses.replace(calm.compute, **speeds)
      ),
      evaluate=False,
    )
    merges = [x for x in result.tape if x['kind'] == 'merge']
    arrivals = [(x['inputs'][0][0], x['inputs'][0][3]) for x in merges[:-1]]
    last = [(x[0], x[3]) for x in merges[-1]['inputs']]
    rates = [
      [
        x['learning_rate']
        for x in result.history[f'island_{k}']
        if 'learning_rate' in x
      ]
      for k in range(3)
    ]
    expected = oracles.asynchronous(
      task, islands=3, arrivals=arrivals, lr=0.5, momentum=0.6, buffer=3,
      staleness_power=0.5, last=last, rates=rates if shares_budget else (),
    )  # fmt: skip
    self.assertLess(
      toy.difference(toy.flat(result.params), expected),
      lock_step_test.TOLERANCE,
    )
    # Who is slow makes fewer steps, not fewer merges: 6, 0.7 * 6 and 2.
    later = [x for x in arrivals[4:] if x[1] > 1]
    for index, steps in enumerate((6, 4, 2)):
      found = [x[1] for x in later if x[0] == index]
      self.assertGreaterEqual(len(found), 3)
      self.assertEqual(statistics.mode(found), steps)

  @pytest.mark.slow
  @pytest.mark.untimed
  def test_islands_of_unlike_speeds_and_batches(self):
    config = config_lib.default_config()
    config.islands, config.steps, config.seed = 3, 24, 0
    config.model.width, config.model.depth, config.data.sequence = 16, 1, 16
    config.data.batch = 4
    config.sync.fragments, config.sync.period = 2, 4
    config.launch.unequal = '1.launch.speed=0.5,2.data.batch=2'
    run = config_lib.resolve(config)
    result = in_process.run_in_virtual_time(
      assembly.make_task(run), run, evaluate=False
    )
    last = [result.history[f'island_{index}'][-1] for index in range(3)]
    self.assertAlmostEqual(last[1]['step'] / last[0]['step'], 0.5, delta=0.1)
    each = [row['tokens'] / row['step'] for row in last]
    self.assertEqual(each, [64, 64, 32])

  @pytest.mark.integration
  def test_evaluations_on_the_way_change_nothing(self):
    sync = {'period': 4, 'fragments': 2}
    run = toy.configured('decoupled_diloco', islands=2, steps=20, sync=sync)
    results = [
      in_process.run_in_virtual_time(toy.Evaluated(), run, evaluate_every=every)
      for every in (0, 5)
    ]
    alone, often = ([*x.history['evaluator']] for x in results)
    self.assertEqual(alone, often[-1:])  # the final one
    steps = [row['global_step'] for row in often]
    self.assertGreaterEqual(len(steps), 4)
    self.assertLess(often[-1]['eval_loss'], often[0]['eval_loss'])
    self.assertEqual(
      *(x.summary['params_digest'] for x in results), 'another Θ'
    )

  @pytest.mark.integration
  def test_an_island_that_dies_comes_back_on_its_tape(self):
    folder = pathlib.Path(self.create_tempdir().full_path) / 'run'
    sync = {'period': 4, 'fragments': 2}
    run = toy.configured('decoupled_diloco', islands=3, steps=40, sync=sync)
    result = in_process.run_in_virtual_time(
      toy.ToyTask(),
      run,
      folder,
      world_of=lambda calm: dataclasses.replace(
        calm, faults=(plan.Fault(15.0, plan.CRASH_ISLAND, 1),)
      ),
      evaluate=False,
    )
    merged = {
      tuple(entry[:2])
      for line in result.tape
      if line['kind'] == 'merge'
      for entry in line['inputs']
    }
    self.assertContainsSubset({(1, 1), (1, 2)}, merged)  # both incarnations
    # Its samples go on after what Θ has, in batches of this run.
    again = next(
      x
      for x in result.tape
      if x['kind'] == 'admitted' and (x['island'], x['incarnation']) == (1, 2)
    )
    newest = max(
      entry[-1]
      for line in result.tape
      if line['kind'] == 'merge' and line['t_s'] < again['t_s']
      for entry in line['inputs']
      if tuple(entry[:2]) == (1, 1)
    )
    self.assertEqual(again['begin'], newest * toy.ROWS)
    steps = [x['step'] for x in result.history['island_1']]
    self.assertNotEqual(steps, sorted(steps))
    # The syncer's metrics count each incarnation's tokens once.
    tokens = [x['tokens'] for x in result.history['syncer']]
    self.assertEqual(tokens[-1], result.summary['tokens_trained'])
    replay.replay(folder, {'island_1'})

  @pytest.mark.integration
  def test_what_died_with_everybody_is_trained_again(self):
    period, batch_tokens = 12, 24
    sync = {'period': period, 'fragments': 6}
    run = toy.configured('decoupled_diloco', islands=4, steps=200, sync=sync)
    run = dataclasses.replace(
      run, checkpoint=dataclasses.replace(run.checkpoint, every_s=40.0)
    )
    everybody = (
      *(plan.Fault(96.0, plan.CRASH_ISLAND, k) for k in range(4)),
      plan.Fault(96.0, plan.CRASH_SYNCER, -1),
    )
    whole, resumed = (
      in_process.run_in_virtual_time(
        toy.ToyTask(),
        run,
        world_of=lambda calm, x=faults: dataclasses.replace(calm, faults=x),
        evaluate=False,
      )
      for faults in ((), everybody)
    )
    (recovered,) = (x for x in resumed.tape if x['kind'] == 'recovered')
    self.assertGreater(recovered['merges_lost'], 2)
    # Each island loses at most what it had not given of each fragment.
    missing = whole.summary['tokens_merged'] - resumed.summary['tokens_merged']
    self.assertLess(missing, 4 * period / 2 * batch_tokens)
    # And nothing is counted twice; what no book tells is in whole tokens.
    made = sum(
      row['row_tokens']
      for name, rows in resumed.history.items()
      if name.startswith('island_')
      for row in rows
    )
    self.assertAlmostEqual(resumed.summary['tokens_trained'], made, delta=4)

  def test_another_runtime_is_refused(self):
    with self.assertRaisesRegex(ValueError, 'threads or virtual'):
      diloco_jax.run(toy.ToyTask(), None, 'processes')


@pytest.mark.slow
@pytest.mark.untimed
class TransformerTest(absltest.TestCase):
  @pytest.mark.extended
  def test_sixteen_islands_learn(self):
    config = config_lib.default_config()
    config.islands, config.steps = 16, 60
    config.model.width, config.model.depth, config.model.heads = 32, 2, 2
    config.data.sequence, config.data.batch = 64, 4
    config.sync.fragments, config.sync.period = 4, 12
    config.metrics.tensorboard = False
    config.metrics.eval_tokens = 4096
    run = config_lib.resolve(config)
    result = diloco_jax.run(assembly.make_task(run), run, 'virtual')
    self.assertEqual(result.summary['status'], 'ok')
    self.assertGreater(result.summary['islands_committed'], 15.0)
    for index in range(16):
      rows = result.history[f'island_{index}']
      losses = [x['loss'] for x in rows if x['loss'] is not None]
      self.assertLess(losses[-1], losses[0] - 1.0)
    self.assertLess(result.summary['eval_loss'], 4.0)


if __name__ == '__main__':
  absltest.main()
