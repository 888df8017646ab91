"""Checkpoints on a real disk: committed, verified, passed over, refused."""

import errno
import os
import pathlib
import resource
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import ml_dtypes
import numpy as np
import pytest

from diloco_jax.errors import UserError
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.storage.checkpoints import check_folder
from tests.storage.reading import newest

OWNER = {'run': 'abc', 'participant': 'island_1'}


def arrays(value):
  return {
    'params': {
      'a/b': np.full((3, 4), value, np.float32),
      'half': np.full(5, value, ml_dtypes.bfloat16),
      'keys': np.arange(4, dtype=np.uint32),
    },
    'nothing': {},
    'big': {'x': np.full(100_000, value, np.float32)},
  }


# Of reads that failed, Orbax leaves coroutines behind that nobody awaits.
@pytest.mark.filterwarnings(
  'ignore::pytest.PytestUnraisableExceptionWarning',
  'ignore:coroutine .* was never awaited:RuntimeWarning',
)
class CheckpointsTest(parameterized.TestCase):
  PACKED = False

  def setUp(self):
    super().setUp()
    self.folder = pathlib.Path(self.create_tempdir().full_path) / 'island_1'
    self.skipped = []

  def open(self, keep=2, **owner):
    return Checkpoints(
      self.folder,
      owner={**OWNER, **owner},
      keep=keep,
      on_skip=lambda number, reason: self.skipped.append((number, reason)),
      packed=self.PACKED,
    )

  def saved(self, *values):
    checkpoints = self.open()
    for value in values:
      checkpoints.save(arrays(value), {'step': value})
    return checkpoints

  def file_of(self, number, name):
    """The largest file of an item of a checkpoint."""
    files = [x for x in (self.folder / str(number) / name).rglob('*')
             if x.is_file()]  # fmt: skip
    return max(files, key=lambda x: x.stat().st_size)

  def test_what_is_read_is_what_was_saved_bit_for_bit(self):
    self.saved(1, 2)
    found = newest(self.open())
    self.assertEqual((found.number, found.document), (2, {'step': 2}))
    for group, members in arrays(2).items():
      self.assertEqual(set(found.arrays[group]), set(members))
      for name, x in members.items():
        self.assertEqual(found.arrays[group][name].dtype, x.dtype)
        np.testing.assert_array_equal(found.arrays[group][name], x)

  def test_the_newest_ones_stay(self):
    checkpoints = self.saved(1, 2, 3, 4)
    self.assertEqual(checkpoints.numbers, [3, 4])
    self.assertCountEqual(os.listdir(self.folder), ['3', '4'])

  def test_an_empty_folder_has_none(self):
    self.assertIsNone(newest(self.open()))

  @parameterized.parameters('arrays', 'manifest')
  def test_every_flipped_byte_is_noticed(self, item):
    self.saved(1, 2)
    path = self.file_of(2, item)
    whole = path.read_bytes()
    for at in (0, len(whole) // 3, len(whole) // 2, len(whole) - 1):
      path.write_bytes(whole[:at] + bytes([whole[at] ^ 4]) + whole[at + 1 :])
      found = newest(self.open())
      # Some bytes are padding: then the values are right all the same.
      if found.number == 2:
        np.testing.assert_array_equal(
          found.arrays['big']['x'], arrays(2)['big']['x']
        )
        self.assertEqual(found.document, {'step': 2})
      else:
        self.assertEqual(found.document, {'step': 1})
    self.assertNotEmpty(self.skipped)

  def test_a_truncated_file_is_passed_over(self):
    self.saved(1, 2)
    path = self.file_of(2, 'arrays')
    os.truncate(path, path.stat().st_size // 2)
    self.assertEqual(newest(self.open()).number, 1)
    self.assertEqual([number for number, _ in self.skipped], [2])

  def test_a_missing_item_is_passed_over(self):
    self.saved(1, 2)
    for path in sorted((self.folder / '2' / 'manifest').rglob('*')):
      if path.is_file():
        path.unlink()
    self.assertEqual(newest(self.open()).number, 1)

  def test_a_save_that_was_cut_short_is_removed(self):
    self.saved(1)
    torn = self.folder / '2.orbax-checkpoint-tmp-1'
    torn.mkdir()
    (torn / 'arrays').mkdir()
    checkpoints = self.open()
    self.assertEqual(newest(checkpoints).number, 1)
    self.assertFalse(torn.exists())
    self.assertEqual(checkpoints.save(arrays(3), {}), 2)

  def test_no_room_leaves_the_last_one(self):
    checkpoints = self.saved(1)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
      with self.assertRaises((OSError, ValueError, RuntimeError)):
        checkpoints.save(arrays(2), {})  # told at once
    finally:
      resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    self.assertEqual(newest(self.open()).document, {'step': 1})
    self.assertEqual(self.open().save(arrays(3), {'step': 3}), 2)
    self.assertEqual(newest(self.open()).document, {'step': 3})

  def test_a_folder_that_cannot_be_written_to_is_refused(self):
    """Mode bits do not stop whoever runs as root, so the refusal is made."""
    denied = PermissionError(errno.EACCES, 'Permission denied')
    with (
      mock.patch.object(pathlib.Path, 'touch', side_effect=denied),
      self.assertRaisesRegex(UserError, 'Permission denied; expected a folder'),
    ):
      check_folder(self.folder)

  def test_another_run_is_refused_and_left_alone(self):
    self.saved(1)
    other = self.open(run='xyz')
    with self.assertRaisesRegex(UserError, "checkpoint of run 'abc'"):
      newest(other)
    self.assertEqual(newest(self.open()).number, 1)

  def test_a_file_in_the_place_of_the_folder(self):
    self.folder.parent.mkdir(parents=True, exist_ok=True)
    self.folder.write_text('mine')
    with self.assertRaises(UserError) as caught:
      self.open()
    self.assertLen(caught.exception.problems, 1)
    self.assertEqual(self.folder.read_text(), 'mine')


class PackedCheckpointsTest(CheckpointsTest):
  PACKED = True

  @mock.patch('diloco_jax.storage.arrays.BATCH_BYTES', 40_000)
  def test_each_batch_of_arrays_is_one_file(self):
    given = {str(k): np.full(1000, k, np.float32) for k in range(30)}
    self.open().save({'many': given}, {})
    self.assertLen(list(self.folder.glob('1/arrays/d/*')), 3)
    np.testing.assert_equal(newest(self.open()).arrays, {'many': given})


if __name__ == '__main__':
  absltest.main()
