"""Sources of samples, and what batches make of wrong ones."""

import importlib.util
import itertools
import pathlib
import unittest
from unittest import mock

from absl.testing import absltest
from array_record.python import array_record_module
import numpy as np

from diloco_jax.data import feed
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.data.samples import Lease
from diloco_jax.errors import UserError
from tests.data import cached

WHOLE = Lease(0, 1, 0, -1)


def installed(library):
  return importlib.util.find_spec(library) is not None


class SourcesTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.folder = pathlib.Path(self.create_tempdir().full_path)

  def test_arrays_and_lists_alike(self):
    x, y = np.arange(24.0).reshape(8, 3), np.arange(8)
    arrays = sources.Arrays(x=x, y=y)
    rows = [{'x': x[k], 'y': y[k]} for k in range(8)]
    for one, other in itertools.islice(
      zip(
        samples.Batches(arrays, 4, WHOLE, seed=0),
        samples.Batches(rows, 4, WHOLE, seed=0),
        strict=True,
      ),
      4,
    ):
      np.testing.assert_array_equal(one['x'], other['x'])
      np.testing.assert_array_equal(one['x'], x[one['y']])
    with self.assertRaisesRegex(UserError, "'x': 8, 'y': 7"):
      sources.Arrays(x=x, y=y[1:])

  def test_another_form_is_named_where_it_comes(self):
    rows = [{'x': np.zeros(3), 'y': k} for k in range(4000)]
    rows[1000] = {'x': np.zeros((3, 1)), 'y': 1000}
    batches = samples.Batches(rows, 8, Lease(1, 2, 0, -1), seed=0)
    even = samples.Batches(rows, 8, Lease(0, 2, 0, -1), seed=0)
    with self.assertRaises(UserError) as caught:
      for _ in zip(batches, even, strict=True):
        pass
    (problem,) = caught.exception.problems
    self.assertRegex(problem.where, r'^data, sample \d+ of island [01], x$')
    self.assertEqual(problem.got, 'float64 of shape (3, 1)')
    self.assertStartsWith(problem.expected, 'float64 of shape (3,)')

  def test_a_client_needs_only_one_row(self):
    batches = samples.Batches([{'x': 1}, {'x': 2}], 16, Lease(5, 8, 0, -1), 0)
    self.assertEqual(set(next(batches)['x']), {1, 2})
    with self.assertRaisesRegex(UserError, '0 samples'):
      samples.Batches([], 1, Lease(0, 3, 0, -1), seed=0)

  def test_workers_need_a_position(self):
    with self.assertRaisesRegex(UserError, 'without position and batch'):
      feed.start(iter([1]), workers=1, stall_s=1.0)

  def test_workers_need_a_source_that_can_be_sent(self):
    rows = [{'x': k} for k in range(8)]
    made = samples.Batches(rows, 4, WHOLE, seed=0, collate=lambda rows: rows)
    with self.assertRaisesRegex(UserError, 'data.workers: got.*lambda'):
      feed.start(made, workers=1, stall_s=1.0)

  def test_text_in_array_record(self):
    file = self.folder / 'a.array_record'
    writer = array_record_module.ArrayRecordWriter(str(file), 'group_size:1')
    texts = [f'<text {k} ü>'.encode() for k in range(200)]
    for text in texts:
      writer.write(text)
    writer.close()
    loaded = cached.load(str(file))
    self.assertEqual(loaded.documents, 200)
    self.assertGreater(loaded.test.size, 0)
    both = loaded.train.tobytes() + loaded.test.tobytes()
    self.assertCountEqual(both.replace(b'>', b'>\n').splitlines(), texts)
    wrong = self.folder / 'wrong.array_record'
    wrong.write_bytes(b'no record')
    with self.assertRaisesRegex(UserError, 'wrong.array_record.*ArrayRecord'):
      cached.load(str(wrong))

  @unittest.skipUnless(installed('datasets'), 'needs the package datasets')
  def test_hugging_face(self):
    import datasets

    texts = [f'<text {k}>' for k in range(200)]
    made = datasets.Dataset.from_dict({'text': texts, 'x': list(range(200))})
    made.save_to_disk(str(self.folder))
    loaded = cached.load(f'hf:{self.folder}')
    self.assertEqual(loaded.documents, 200)
    numbers = sources.hugging_face(str(self.folder)).select_columns(['x'])
    batch = next(samples.Batches(numbers, 8, WHOLE, seed=0))
    self.assertEqual(batch['x'].shape, (8,))

  @unittest.skipUnless(
    installed('tensorflow_datasets'), 'needs the package tensorflow-datasets'
  )
  def test_tfds(self):
    import tensorflow_datasets

    with tensorflow_datasets.testing.mock_data(num_examples=50):
      loaded = cached.load('tfds:imdb_reviews')
    self.assertEqual(loaded.documents, 50)

  def test_a_library_that_is_missing_is_named(self):
    for kind, library in (('hf', 'datasets'), ('tfds', 'tensorflow_datasets')):
      with (
        mock.patch.dict('sys.modules', {library: None}),
        self.assertRaisesRegex(UserError, rf'{library}.*\[{kind}\]'),
      ):
        cached.load(f'{kind}:name')


if __name__ == '__main__':
  absltest.main()
