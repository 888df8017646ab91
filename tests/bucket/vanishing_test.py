"""Whatever vanishes from a staging folder, the bucket keeps the run."""

import contextlib
import os
import random
import shutil
from unittest import mock

from absl.testing import parameterized
import numpy as np
import pytest

from diloco_jax.bucket import reading
from diloco_jax.bucket import upkeep
from diloco_jax.bucket import writing
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import folders
from diloco_jax.run_dir import RunDir
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_segments
from tests.bucket import mirror_test
from tests.bucket.mirror_test import contents
from tests.bucket.mirror_test import write
from tests.storage.reading import newest

KEEP = 2
MODEL = {'a': b'1', 'd/b': b'2', 'd/c': b'3'}


def checkpoints(folder):
  path = RunDir(folder).checkpoints_of('syncer')
  return Checkpoints(path, owner={}, keep=KEEP, on_skip=lambda *_: None)


class Run:
  """Writes each kind of file with the classes that a real run uses."""

  def __init__(self, folder):
    self.paths = RunDir(folder)
    self.step = 0
    write(folder, {'config.json': b'{}', 'provenance/x': b'x'})
    sealing = tape_segments.Sealing(segment_bytes=60, replay_bytes=0)
    self._log = tape_segments.SealingFile(self.paths.syncer_tape, sealing)
    self._metrics = jsonl.LineFile(self.paths.syncer_metrics)
    self._checkpoints = checkpoints(folder)

  def advance(self):
    self.step += 1
    for file in (self._log, self._metrics):
      file.append(jsonl.encode_line({'t_s': self.step, 'kind': 'snapshot'}))
    self._checkpoints.save({'theta': {'w': np.ones(2)}}, {'step': self.step})
    for folder in (self.paths.best, self.paths.milestone(self.step, 0)):
      write(folder.with_suffix('.partial'), MODEL)
      folders.replace(folder.with_suffix('.partial'), folder)

  def close(self):
    self._log.close()
    self._metrics.close()


@pytest.mark.integration
class VanishingTest(mirror_test.BucketCase):
  def setUp(self):
    super().setUp()
    self.mirror = self.start('a')
    self.folder = self.mirror.folder
    self.training = self.enter_context(contextlib.closing(Run(self.folder)))
    self.advance()

  def advance(self, steps=1):
    for _ in range(steps):
      self.training.advance()
      self.mirror.upload()
      self.mirror.owner.sweep()

  def check_resumes(self):
    """Returns the step of the bucket's checkpoint, which its event log covers."""
    self.move_to('reader')
    paths = RunDir(reading.local(self.url))
    step = newest(checkpoints(paths.root)).document['step']
    logged = [x['t_s'] for x in tape.read_tape(paths.syncer_tape)]
    self.assertEqual(logged[:step], list(range(1, step + 1)))
    rows = [x['t_s'] for _, x in jsonl.read_lines(paths.syncer_metrics)]
    self.assertEqual(rows, list(range(1, len(rows) + 1)))
    self.assertContainsSubset(MODEL.items(), contents(paths.best).items())
    self.assertContainsSubset(
      ['config.json', 'provenance/x'], contents(paths.root)
    )
    return step

  @parameterized.parameters(range(8))
  def test_arbitrary_files_vanish_between_uploads(self, seed):
    rng, uploaded = random.Random(seed), {}
    for _ in range(8):
      for _ in range(rng.randrange(3)):
        self.training.advance()
      share = rng.choice([0.02, 0.1, 0.3])
      for path in sorted(self.folder.rglob('*')):
        if rng.random() < share:
          folders.remove(path)
      with contextlib.suppress(FileNotFoundError):  # The event log has a gap.
        self.mirror.upload()
      self.mirror.owner.sweep()
      self.check_resumes()
      stored = self.stored()
      self.assertContainsSubset(uploaded.items(), stored.items())
      uploaded = {
        k: x for k, x in stored.items() if 'milestones' in k or 'sealed' in k
      }

  def test_a_run_goes_on_after_everything_has_vanished(self):
    for _ in range(4):
      shutil.rmtree(self.folder)
      self.advance()
    self.advance()
    self.assertEqual(self.check_resumes(), 6)
    self.assertEqual(checkpoints(reading.local(self.url)).numbers, [5, 6])
    self.assertTrue(RunDir(self.folder).config.exists())

  def test_vanished_checkpoints_count_after_a_restart(self):
    self.advance(2)
    shutil.rmtree(self.folder / 'checkpoints')
    checkpoints(self.folder).save({'theta': {'w': np.ones(2)}}, {})
    self.mirror.upload()
    self.assertEqual(checkpoints(reading.local(self.url)).numbers, [3, 4])

  @parameterized.parameters((10**6, False), (10**12, True))
  def test_only_a_low_disk_frees_what_is_uploaded(self, free, is_local):
    self.advance(4)
    self.training.advance()
    paths = self.training.paths
    with (
      mock.patch.object(
        shutil, 'disk_usage', return_value=mock.Mock(free=free)
      ),
      mock.patch.object(upkeep, 'time', time=lambda: 1e11),
    ):
      self.mirror.upload()
    self.assertEqual(paths.milestone(1, 0).exists(), is_local)
    self.assertEqual(bool(os.listdir(paths.tapes / 'syncer.sealed')), is_local)
    self.assertTrue(paths.milestone(6, 0).exists())
    deferred.require(paths.milestone(1, 0))
    self.assertTrue(folders.is_complete(paths.milestone(1, 0)))
    self.assertLen(tape.read_tape(paths.syncer_tape), 6)

  def test_a_milestone_is_deleted_on_purpose(self):
    self.advance(2)
    self.mirror.upload(is_last=True)
    self.move_to('b')
    writing.delete_milestone(self.url, 1)
    with writing.staged(self.url):
      writing.delete_milestone(self.url, 3)
      with self.assertRaisesRegex(UserError, 'a kept step'):
        writing.delete_milestone(self.url, '..')
    names = os.listdir(RunDir(reading.local(self.url)).milestones)
    self.assertEqual([x for x in names if x.isdecimal()], ['2'])
