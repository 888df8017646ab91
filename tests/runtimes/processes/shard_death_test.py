"""One shard of a syncer is killed: the others go on, and it comes back."""

import json
import os
import pathlib
import signal

from absl.testing import absltest
import pytest

import diloco_jax
from diloco_jax import algorithm as A
from diloco_jax.status import dashboard
from diloco_jax.storage import named
from tests.cli import train_test

PLAN = """
from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan((
    plan.Fault(3.0, plan.CRASH_SYNCER, plan.SYNCER),
    plan.Fault(12.0, plan.PARTITION, 0, lasts=1.0),
    plan.Fault(14.0, plan.CRASH_SYNCER, plan.SYNCER),
  ))
"""


AT_THE_END = """
from diloco_jax.chaos import real

def get_plan(islands, seed):
  return real.RunPlan(
    (),
    real.Criteria(all_merge_again=False),
    {'syncer': 'after:Export:1', 'syncer_1': 'before:Export:1'},
  )
"""
# The islands must not use up the budget before a shard has restarted.
LONG_STEPS = '--config.launch.step_floor_ms=50'


class ShardDeathTest(absltest.TestCase):
  @pytest.mark.slow
  def test_it_stops_only_its_fragments_until_it_is_back(self):
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=2', '--config.steps=320',
      '--config.sync.shards=2', '--config.checkpoint.every_s=1.0',
      '--config.launch.step_floor_ms=125',
    )  # fmt: skip
    run.wait_for_step(0, 24)
    os.kill(run.pid('syncer', 1), signal.SIGKILL)
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    self.assertIn('syncer, shard 1 is started again', output)

    summary = run.summary()
    self.assertEqual(summary['status'], 'ok')
    (fault,) = summary['faults']
    self.assertEqual((fault['kind'], fault['target']), ('death', 'syncer_1'))
    self.assertIsNotNone(fault['first_merge_s'])  # it has merged again
    (seen,) = dashboard.Board(run.workdir).read()['faults']
    self.assertEqual((seen['target'], seen['t_s']), ('syncer_1', fault['t_s']))
    died_s = fault['t_s']
    back_s = died_s + fault['back_s']
    others = [x['t_s'] for x in run.lines('merge')]
    self.assertNotEmpty([x for x in others if died_s < x < back_s])
    tape = train_test.rows(run.workdir / 'shards/1/tape/syncer.jsonl')
    (recovered,) = [x for x in tape if x['kind'] == 'recovered']
    # The newest may have been on its way to both islands when it died.
    self.assertLessEqual(recovered['merges_lost'], 1)
    # The islands have noticed nothing but its silence.
    self.assertLen(run.lines('joined'), 2)
    self.assertEmpty(run.lines('lapsed'))
    self.assertTrue((run.workdir / 'model').is_dir())
    config = json.loads((run.workdir / 'config.json').read_text())
    self.assertEqual(config['config']['sync']['shards'], 2)

  @pytest.mark.slow
  @pytest.mark.extended
  def test_a_shard_that_is_told_to_end_ends_the_run(self):
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=2', '--config.steps=100000',
      '--config.sync.shards=2',
    )  # fmt: skip
    run.wait_for_step(0, 60)
    os.kill(run.pid('syncer', 1), signal.SIGINT)
    code, output = run.finish()
    self.assertEqual(code, 130, output)
    self.assertEqual(run.summary()['status'], 'interrupted')
    self.assertTrue((run.workdir / 'model').is_dir())

  @pytest.mark.slow
  @pytest.mark.extended
  def test_both_die_while_they_export(self):
    path = pathlib.Path(self.create_tempdir().full_path) / 'plan.py'
    path.write_text(AT_THE_END)
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=2', '--config.sync.shards=2',
      f'--config.chaos={path}',
    )  # fmt: skip
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    self.assertLen(list((run.workdir / 'run').glob('struck.*')), 2)
    summary = run.summary()
    self.assertEqual(summary['status'], 'ok')
    _, params = diloco_jax.load(run.workdir)
    digest = A.tree_digest(named.named(params))
    self.assertEqual(digest, summary['params_digest'])

  @pytest.mark.slow
  @pytest.mark.extended
  def test_a_plan_strikes_the_shards_in_turn_and_every_link(self):
    path = pathlib.Path(self.create_tempdir().full_path) / 'plan.py'
    path.write_text(PLAN)
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=2', '--config.steps=1500',
      '--config.sync.shards=2', '--config.checkpoint.every_s=1.0',
      f'--config.chaos={path}', LONG_STEPS,
    )  # fmt: skip
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    struck = train_test.rows(run.workdir / 'tape' / 'chaos.jsonl')
    self.assertEqual(
      [x['target'] for x in struck], ['syncer', 'island_0', 'syncer_1']
    )
    deaths = [x for x in run.summary()['faults'] if x['kind'] == 'death']
    self.assertEqual([x['target'] for x in deaths], ['syncer', 'syncer_1'])
    for fault in deaths:
      self.assertIsNotNone(fault['first_merge_s'])


if __name__ == '__main__':
  absltest.main()
