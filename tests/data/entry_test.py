"""Batches become arrays that are safe to keep, and begin where their lease says."""

import collections
from concurrent import futures
import itertools
import pickle
import threading
import time
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.data import entry
from diloco_jax.data import samples
from diloco_jax.data.samples import Lease
from diloco_jax.errors import UserError

Pair = collections.namedtuple('Pair', 'x y')
ROWS = np.arange(4)


def stream(batches, begin=0):
  task = types.SimpleNamespace(batches=lambda split, lease: batches(lease))
  return entry.training(task, Lease(1, 2, begin, -1))


@pytest.mark.parametrize(
  ('batch', 'wanted'),
  [
    (collections.UserDict(x={'y': ROWS}), {'x': {'y': ROWS}}),
    ({'x': [0, 1, 2, 3]}, {'x': ROWS}),
    ({'x': [[0, 1], [2, 3]]}, {'x': ROWS.reshape(2, 2)}),
    ([ROWS, ROWS], [ROWS, ROWS]),
    (Pair(jnp.arange(4), None), Pair(ROWS, None)),
  ],
)
def test_mappings_and_columns_are_converted(batch, wanted):
  jax.tree.map(np.testing.assert_array_equal, entry.converted(batch), wanted)


@pytest.mark.parametrize(
  'value', ['text', ['a', 'b'], [[1], [2, 3]], object(), np.array([None])]
)
def test_anything_else_is_refused_in_one_line(value):
  with pytest.raises(UserError, match=r'^task.batches, a/b: got .*NumPy.*$'):
    entry.converted({'a': collections.UserDict(b=value), 'c': ROWS})


def _from(first):
  return (ROWS + k for k in itertools.count(first, 4))


class _Counting(collections.abc.Iterator):
  """Its position counts batches."""

  batch, position = 4, 0

  def __next__(self):
    self.position += 1
    return ROWS + 4 * (self.position - 1)


def _lazily(lease):
  yield from _from(lease.begin)


@pytest.mark.parametrize(
  'batches',
  [
    lambda lease: _from(0),
    lambda lease: _from(0 * lease[0] * lease.lanes * sum(lease[:2])),
    lambda lease: _from(0 * lease._replace(lane=0).lane),
    lambda lease: _from(lease._replace(begin=0).begin),
    lambda lease: list(itertools.islice(_from(0), 9)),
    lambda lease: _from(lease.begin),
    lambda lease: _from(lease[2]),
    lambda lease: _from([*lease][2]),
    lambda lease: _from(lease._asdict()['begin']),
    lambda lease: _from(lease._replace(lane=0).begin),
    lambda lease: _from(pickle.loads(pickle.dumps(lease)).begin),
    lambda lease: _from(jax.tree.map(int, lease).begin),
    lambda lease: _from(lease._make(lease).begin),
    lambda lease: _Counting(),
    _lazily,
  ],
)
def test_every_stream_begins_at_its_lease(batches):
  first, second = itertools.islice(stream(batches, 12), 2)
  assert [*first, *second] == [*range(12, 20)]


def test_batches_that_can_seek_are_moved_and_stay_seekable():
  def batches(lease):
    return samples.Batches(range(64), 4, Lease(lease.lane, 2, 0, -1), 0)

  wanted = list(itertools.islice(batches(Lease(1, 2, 0, -1)), 4))
  found = stream(batches, 12)
  np.testing.assert_array_equal(
    next(pickle.loads(pickle.dumps(found))), wanted[3]
  )
  found.position = 4
  np.testing.assert_array_equal(next(found), wanted[1])
  assert not hasattr(stream(lambda lease: _from(0)), 'position')


@pytest.mark.parametrize('buffers', [1, 2])
def test_threads_may_refill_the_same_arrays(buffers):
  shared = [{'x': np.zeros(4), 'y': np.zeros(4)} for _ in range(buffers)]

  def refilling(first):
    for k, batch in enumerate(itertools.cycle(shared), first):
      batch['x'][:] = k
      time.sleep(0.001)
      batch['y'][:] = k
      yield batch

  def read(first):
    batches = itertools.islice(stream(lambda lease: refilling(first)), 20)
    return [(x['x'][0], x['y'][0]) for x in list(batches)]

  with futures.ThreadPoolExecutor(3) as threads:
    for first, found in zip(
      (0, 50, 99), threads.map(read, (0, 50, 99)), strict=True
    ):
      assert found == [(k, k) for k in range(first, first + 20)]


def test_streams_with_fresh_arrays_load_at_the_same_time():
  both = threading.Barrier(2, timeout=60)

  def waiting(lease):
    for k in itertools.count():
      if k >= 5:
        both.wait()
      yield ROWS + k

  def read(_):
    return len(list(itertools.islice(stream(waiting), 8)))

  with futures.ThreadPoolExecutor(2) as threads:
    assert list(threads.map(read, range(2))) == [8, 8]
