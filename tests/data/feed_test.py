"""Batches from worker processes: the same ones, whatever happens to these."""

import itertools
import os
import pathlib
import signal
import time
import tracemalloc
from unittest import mock

from absl.testing import absltest
import numpy as np
import pytest

from diloco_jax.data import feed
from diloco_jax.data import samples
from diloco_jax.data.samples import Lease
from tests.data import feeds

pytestmark = pytest.mark.integration

SIZE = 1000


class Source:
  """Sample k holds k, and who has made it."""

  def __len__(self):
    return SIZE

  def __getitem__(self, index):
    return {'x': np.int64(index), 'process': np.int64(os.getpid())}


class Troubled(Source):
  """Of the samples named, each does harm to one process that reads it."""

  def __init__(self, folder, harm):
    self._folder = pathlib.Path(folder)
    self._harm = harm  # sample -> what happens

  def __getitem__(self, index):
    done = self._folder / str(index)
    harm = self._harm.get(int(index))
    if harm == 'always fail' or (harm and not done.exists()):
      done.touch()
      HARM[harm]()
    return super().__getitem__(index)


def die():
  os.kill(os.getpid(), signal.SIGKILL)


def hang():
  time.sleep(3600)


def fail():
  raise OSError('a bad moment')


HARM = {'die': die, 'hang': hang, 'fail': fail, 'always fail': fail}


def batches(source, begin=0):
  return samples.Batches(source, 4, Lease(1, 2, begin, -1), seed=3)


def take(iterator, count):
  return [x['x'].tolist() for x in itertools.islice(iterator, count)]


class Large(Source):
  """Holds all of its data, as text in bytes does."""

  def __init__(self, nbytes):
    self._data = bytes(nbytes)


class FeedTest(absltest.TestCase):
  def test_what_workers_were_sent_is_not_kept_here(self):
    nbytes = 30 << 20
    source = batches(Large(nbytes))
    tracemalloc.start()
    self.addCleanup(tracemalloc.stop)
    fed = feed.start(source, workers=2, stall_s=60.0)
    self.addCleanup(fed.close)
    feeds.warm_up(fed)
    self.assertLess(tracemalloc.get_traced_memory()[0], nbytes)

  def test_workers_give_the_same_whatever_happens_to_them(self):
    begin, count = 8, 60
    want = take(batches(Source(), begin), count)
    folder = self.create_tempdir().full_path
    # One of them has the even batches, the other the odd ones.
    harm = {want[20][1]: 'die', want[41][3]: 'hang'}
    fed = feed.start(
      batches(Troubled(folder, harm), begin), workers=2, stall_s=3.0
    )
    self.addCleanup(fed.close)
    got = take(fed, 3)  # before a worker is up
    feeds.warm_up(fed)
    made_by = set()
    with self.assertLogs(level='WARNING') as logs:
      for batch in itertools.islice(fed, count - 3):
        got.append(batch['x'].tolist())
        made_by.update(batch['process'].tolist())
    self.assertEqual(got, want)
    self.assertEqual(fed.position, begin + 4 * count)
    self.assertEqual(fed.restarts, 2)
    said = ('exit code -9', 'no batch for 3 s')
    for words, line in zip(said, logs.output, strict=True):
      self.assertIn(words, line)
    self.assertLen(made_by, 4)
    self.assertNotIn(os.getpid(), made_by)
    self.assertGreater(fed.work_s, 0)

  def test_an_outage_is_no_stall_and_can_end_the_wait(self):
    want = take(batches(Source()), 40)
    source = Troubled(self.create_tempdir().full_path, {want[30][0]: 'hang'})
    is_outage = mock.Mock(return_value=True)
    fed = feed.start(batches(source), 1, stall_s=0.01, is_outage=is_outage)
    self.addCleanup(fed.close)
    feeds.warm_up(fed)
    self.assertEqual(take(fed, 30), want[:30])
    is_outage.side_effect = [True] * 10 + [InterruptedError]
    with self.assertRaises(InterruptedError):
      next(fed)
    self.assertEqual(fed.restarts, 0)

  def test_the_same_workers_turn_to_other_samples(self):
    fed = feed.start(batches(Source()), workers=2, stall_s=60.0)
    self.addCleanup(fed.close)
    # The first turn comes before a worker is up.
    for lane, begin, count in (
      (0, 40, 3),
      (1, 7, 0),
      (1, 0, 9),
      (0, 52, 1),
    ) * 5:
      fed.turn_to(lane, begin)
      want = samples.Batches(Source(), 4, Lease(lane, 2, begin, -1), seed=3)
      self.assertEqual(take(fed, count), take(want, count))
      feeds.warm_up(fed)
    self.assertNotIn(os.getpid(), next(fed)['process'])
    self.assertEqual(fed.restarts, 0)

  @pytest.mark.slow
  def test_what_fails_again_and_again_is_told(self):
    want = take(batches(Source()), 20)
    folder = self.create_tempdir().full_path
    # The first one only once.
    harm = {want[10][0]: 'fail', want[15][2]: 'always fail'}
    fed = feed.start(batches(Troubled(folder, harm)), workers=1, stall_s=60.0)
    self.addCleanup(fed.close)
    feeds.warm_up(fed)
    self.assertEqual(take(fed, 15), want[:15])
    self.assertEqual(fed.restarts, 1)
    with self.assertRaisesRegex(
      RuntimeError, r'(?s)3 times at sample 60.*bad mom'
    ):
      next(fed)


if __name__ == '__main__':
  absltest.main()
