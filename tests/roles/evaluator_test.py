"""Tests of the held-out sample, the final evaluation and periodic pacing."""

import dataclasses
import itertools
import json
import pathlib
import threading
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import config as config_lib
from diloco_jax.data.text import corpus
from diloco_jax.island.evaluator import Snapshot
from diloco_jax.roles import client
from diloco_jax.roles import evaluator as evaluator_role
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import held_out

ROWS = 4
PARAMS = {'w': np.zeros(1, np.float32)}


class Clock:
  def __init__(self):
    self.t = 0.0

  def now(self):
    return self.t


class SortedTask:
  """The loss of held-out batch k is k."""

  def __init__(self, count):
    self.count = count

  def init(self, key):
    return {'w': jnp.zeros(1)}, {}

  def loss(self, params, state, batch, key, train):
    return jnp.mean(batch) + params['w'][0], (state, {})

  def batches(self, split, lease):
    for k in itertools.islice(itertools.count(), self.count):
      yield np.full(ROWS, k, np.float32)


def resolved(**metrics):
  config = config_lib.default_config()
  config.metrics.update(tensorboard=False, **metrics)
  return config_lib.resolve(config)


def trainer_of(task):
  return assembly.make_measurer(resolved(), task, beside=True)


def test_a_task_from_a_factory_is_measured_with_its_own_batch():
  config = config_lib.default_config()
  config.data.batch = 32
  run = config_lib.resolve(config)
  own = dataclasses.replace(run, task='mine:make')
  assert evaluator_role.as_measured(own).data.batch == run.data.batch
  assert evaluator_role.as_measured(run).data.batch < run.data.batch


class SampleTest(parameterized.TestCase):
  def text_task(self, text):
    config = config_lib.default_config()
    config.model.update(width=8, depth=1, heads=1)
    config.data.update(sequence=16, batch=8)
    loaded = corpus.Corpus(text, text, '', 1)
    self.enter_context(
      mock.patch.object(corpus, 'default', return_value=loaded)
    )
    return assembly.make_task(config_lib.resolve(config))

  @parameterized.parameters(
    (0, range(100), False),
    (400, range(100), False),
    (43, range(0, 100, 10), True),
    (1, [0], True),
  )
  def test_a_sorted_set_is_sampled_evenly(self, tokens_max, wanted, capped):
    task = SortedTask(100)
    measured = evaluator_role.measure(
      trainer_of(task), task, PARAMS, tokens_max
    )
    self.assertEqual(
      measured,
      {'loss': np.mean(wanted), 'tokens': ROWS * len(wanted), 'capped': capped},
    )

  def test_an_endless_set_is_sampled(self):
    sample = held_out.choose(SortedTask(None), 2 * ROWS)
    self.assertEqual(
      [x[0] for x in sample.batches()], [0, held_out.COUNTED_BATCHES_MAX // 2]
    )

  def test_a_huge_text_is_not_read_to_its_end(self):
    task = self.text_task(np.broadcast_to(np.uint8(1), 10**12))
    sample = held_out.choose(task, 1000)
    self.assertEqual((sample.tokens, sample.capped), (1000 // 16 * 16, True))
    self.assertEqual(
      sum(map(task.batch_tokens, sample.batches())), sample.tokens
    )

  def test_a_sample_of_text_covers_all_of_it(self):
    task = self.text_task(np.repeat(np.arange(8, dtype=np.uint8), 10_000))
    rows = [x['tokens'] for x in held_out.choose(task, 2048).batches()]
    shares = np.bincount(np.ravel(rows)) / np.size(rows)
    np.testing.assert_allclose(shares, 1 / 8, atol=0.02)

  def test_smaller_batches_give_the_same_loss(self):
    task = self.text_task(np.random.default_rng(0).integers(256, size=170))
    trainer = trainer_of(task)
    rng = np.random.default_rng(0)
    params = jax.tree.map(
      lambda x: rng.normal(0, 0.3, x.shape).astype(x.dtype),
      trainer.param_shapes,
    )
    whole = trainer.evaluate(params, task.batches('test', None))
    with mock.patch.object(held_out, 'LOGITS_MAX', 3 * 16 * 256):
      shapes = {x['mask'].shape for x in held_out.choose(task, 0).batches()}
      split = evaluator_role.measure(trainer, task, params, 0)
    self.assertEqual(shapes, {(2, 16)})
    self.assertEqual(split['tokens'], 169)
    self.assertAlmostEqual(split['loss'], whole['loss'], places=5)

  @parameterized.parameters(
    (8, 128, 256, 1, 8),
    (8, 256, 49_152, 1, 2),
    (8, 2048, 151_936, 1, 1),
    (12, 128, 49_152, 1, 4),
    (32, 256, 49_152, 4, 8),
  )
  def test_rows_at_once(self, batch, sequence, vocab, parts, rows):
    self.assertEqual(held_out.text_rows(batch, sequence, vocab, parts), rows)

  def test_progress_is_reported(self):
    task, lines = SortedTask(100), []
    with mock.patch.object(evaluator_role, 'PROGRESS_EVERY_S', 0.0):
      evaluator_role.measure(trainer_of(task), task, PARAMS, 12, lines.append)
    self.assertLen(lines, 2)
    self.assertEqual(lines[0], '4 of 12 held-out tokens')
    self.assertRegex(lines[1], r'^8 of 12 held-out tokens, \w+ left$')


class TimedTask(SortedTask):
  """Each evaluated batch takes `batch_s` on a simulated clock."""

  def __init__(self, count, batch_s):
    super().__init__(count)
    self.clock = Clock()
    self.batch_s = batch_s
    self.busy_s = 0.0

  def evaluate(self, params, batches, state=None):
    tokens = 0
    for batch in batches:
      self.clock.t += self.batch_s
      self.busy_s += self.batch_s
      tokens += len(batch)
    return {'loss': 0.0, 'tokens': tokens}


class EvaluationTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.workdir = pathlib.Path(self.create_tempdir().full_path)
    self.rows = []
    self.said = self.enter_context(mock.patch.object(evaluator_role, '_say'))
    self.subscribe = self.enter_context(
      mock.patch.object(client, 'make_evaluator')
    )

  def evaluation(self, run, task, clock, **more):
    return evaluator_role.Evaluation(
      run, task, workdir=self.workdir, endpoint=mock.Mock(), clock=clock,
      on_row=self.rows.append, beside=True, **more,
    )  # fmt: skip

  def follow(self, run, task, duration_s):
    """Follows a simulated run, and returns the times of the periodic rows."""
    clock, over = task.clock, threading.Event()

    def is_finished():  # asked once in each turn of the loop
      clock.t += 1.0
      if clock.t >= duration_s:
        over.set()
      return over.is_set()

    evaluator = self.subscribe.return_value
    evaluator.failure, evaluator.global_step = None, 0
    evaluator.finished.is_set = is_finished
    evaluator.snapshot = lambda: (
      None if over.is_set() else Snapshot(PARAMS, 0, (clock.t,))
    )
    self.enter_context(mock.patch.object(evaluator_role, 'LOOK_EVERY_S', 0.0))
    self.enter_context(
      mock.patch.object(evaluator_role.Trainer, 'evaluate', task.evaluate)
    )
    evaluation = self.evaluation(run, task, clock)
    evaluation.begin()
    self.assertTrue(over.wait(60))
    evaluation.finish()
    return [row['t_s'] for row in self.rows]

  @parameterized.parameters(0.05, 1.0)
  def test_periodic_evaluation_takes_its_share(self, batch_s):
    task = TimedTask(100, batch_s)
    self.follow(resolved(), task, 20_000 * batch_s)
    self.assertBetween(task.busy_s / task.clock.t, 0.045, 0.055)

  def test_a_short_run_skips_an_evaluation_that_it_cannot_afford(self):
    task = TimedTask(100, 3.0)
    self.assertEmpty(self.follow(resolved(), task, 1200))
    self.assertEqual(task.busy_s, 2 * 3.0)
    self.assertIn('lower metrics.eval_tokens', self.said.call_args.args[0])

  def test_cheap_evaluations_keep_the_shortest_interval(self):
    times = self.follow(resolved(), TimedTask(4, 0.0), 35)
    self.assertEqual(times, [10, 20, 30])

  def test_a_fixed_interval_is_kept_whatever_it_costs(self):
    times = self.follow(resolved(eval_every_s=10.0), TimedTask(100, 1.0), 225)
    self.assertEqual(times, [110, 220])

  def test_a_final_evaluation_can_be_stopped_between_batches(self):
    task = TimedTask(100, 1.0)
    run = resolved(eval_every_s=0.0)
    evaluation = self.evaluation(run, task, task.clock, exported=True)
    should_stop = mock.Mock(side_effect=[False, False, False, True])
    self.assertIsNone(evaluation.finish(PARAMS, should_stop))
    self.assertEmpty(self.rows)

  def test_only_the_export_is_evaluated_without_periodic_evaluation(self):
    (self.workdir / 'tape').mkdir()
    (self.workdir / 'tape' / 'syncer.jsonl').write_text(
      ''.join(
        json.dumps({'t_s': 1.0, 'kind': 'exported', 'global_step': x}) + '\n'
        for x in (24, 48)
      )
    )
    run = resolved(eval_every_s=0.0, final_eval_tokens=8)
    evaluation = self.evaluation(run, SortedTask(100), Clock(), exported=True)
    evaluation.begin()
    row = evaluation.finish(PARAMS)
    self.subscribe.assert_not_called()
    wanted = dict(
      global_step=48, eval_loss=25, tokens=8, capped=True, final=True
    )
    self.assertEqual(row, row | wanted)


if __name__ == '__main__':
  absltest.main()
