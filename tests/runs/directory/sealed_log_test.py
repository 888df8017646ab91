"""A run whose event logs are sealed resumes, reports and replays."""

import contextlib
import dataclasses
import io
import pathlib
import shutil
import tempfile
from unittest import mock

from absl.testing import absltest
import pytest

from diloco_jax import run_dir
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import resume
from diloco_jax.simulation import replay
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_segments
from experiments import in_process
from tests.equivalence import toy
from tests.telemetry import whole_runs


def configured(steps, replay_mb, shards=1):
  sync = {'period': 4, 'fragments': 2, 'shards': shards}
  run = toy.configured('decoupled_diloco', islands=2, steps=steps, sync=sync)
  metrics = dataclasses.replace(
    run.metrics, tape_segment_mb=0.004, tape_replay_mb=replay_mb
  )
  return dataclasses.replace(run, metrics=metrics)


def train(folder, *args, **kwargs):
  run = configured(*args, **kwargs)
  return in_process.run_in_threads(toy.ToyTask(), run, folder, evaluate=False)


@pytest.mark.slow
class SealedLogTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.folder = pathlib.Path(
      self.enter_context(tempfile.TemporaryDirectory())
    )

  def replayed(self):
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
      return replay.main(self.folder), out.getvalue()

  def test_replay_verifies_all_that_has_events_and_names_the_rest(self):
    train(self.folder, 24, replay_mb=100.0)
    whole = replay.replay(self.folder, set())
    for told in whole:
      self.assertGreater(len(told.files), 1)
      self.assertEmpty(told.gaps)
    self.assertNotIn('NOT VERIFIED', self.replayed()[1])
    train(self.folder, 48, replay_mb=0.0)
    code, text = self.replayed()
    self.assertEqual(code, 0, text)
    for name in ('syncer', 'island_0', 'island_1'):
      self.assertIn(f'{name}.jsonl: NOT VERIFIED from', text)
    # With events again, replay continues where the next process starts.
    train(self.folder, 72, replay_mb=100.0)
    syncer = replay.replay(self.folder, set())[0]
    exports = [
      x['t_s'] for x in tape.read_tape(syncer.path) if x['kind'] == 'exported'
    ]
    (gap,) = syncer.gaps
    self.assertBetween(gap.end_s, exports[1], exports[2])
    self.assertGreater(syncer.events, whole[0].events)
    self.assertEqual(whole_runs.summarize(self.folder)['status'], 'ok')

  @pytest.mark.extended
  def test_shards_resume_without_reading_sealed_segments(self):
    train(self.folder, 24, replay_mb=0.0, shards=2)
    for shard in range(2):
      own = run_dir.RunDir(self.folder).shard(shard)
      self.assertNotEmpty(run_dir.recovery_caches(own.syncer_tape))
      shutil.rmtree(own.checkpoints)  # The resume has to identify the model.
    run, task = configured(48, 0.0, shards=2), toy.ToyTask()
    planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
    with mock.patch.object(tape_segments, 'open_sealed', self.fail):
      for shard in range(2):
        found = resume.Resume(planned, task, self.folder, '', shard)
        newest = [x[-1].version for x in found.past.memory.history]
        self.assertEqual([x for x, _ in found.snapshot().held], newest)
    # A version that the cache has forgotten is looked up in the whole log.
    found.past = found.past._replace(versions=[{}] * len(newest))
    self.assertEqual([x for x, _ in found.snapshot().held], newest)
    train(self.folder, 48, replay_mb=0.0, shards=2)
    totals = whole_runs.summarize(self.folder)
    self.assertEqual((totals['status'], totals['steps']), ('ok', 48))


if __name__ == '__main__':
  absltest.main()
