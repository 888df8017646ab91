"""Samples of any structure become batches, also in data workers."""

import collections
import functools
import itertools

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax.data import entry
from diloco_jax.data import feed
from diloco_jax.data import samples
from diloco_jax.errors import UserError
from tests.data import feeds
from tests.runtimes.threads_test import LineTask
from tests.runtimes.threads_test import make_config

WHOLE = samples.Lease(0, 1, 0, -1)
Pair = collections.namedtuple('Pair', 'x y')
ROWS = {
  'array': lambda k: np.full(3, k),
  'tuple': lambda k: (np.full(3, k), k),
  'named tuple': lambda k: Pair({'a': np.full(3, k)}, k),
  'nested': lambda k: {'x': {'a': np.full(3, k), 'b': {'c': k}}, 'y': k},
  'strings': lambda k: {'x': k, 'text': 'a' * k},
}
RAGGED = {
  'lengths': lambda k: {'x': np.arange(k)},
  'lists': lambda k: {'x': [[k], [k, k]]},
  'mixed': lambda k: ('a' * k, np.arange(k), {'y': k}),
}


@pytest.mark.parametrize('kind', ROWS)
def test_the_default_collate_keeps_the_structure(kind):
  order = next(samples.Batches(range(12), 4, WHOLE, 0, list))
  source = [ROWS[kind](k) for k in range(12)]
  batch = next(samples.Batches(source, 4, WHOLE, 0))
  expected = jax.tree.map(lambda *x: np.stack(x), *(source[k] for k in order))
  assert jax.tree.structure(batch) == jax.tree.structure(expected)
  jax.tree.map(np.testing.assert_array_equal, batch, expected)


def test_a_list_or_tuple_in_a_dictionary_is_one_array():
  batch = next(samples.Batches([{'a': [1, 2], 'b': (3, 4)}], 3, WHOLE, 0))
  assert batch['a'].shape == batch['b'].shape == (3, 2)


@pytest.mark.parametrize('kind', RAGGED)
def test_rows_of_unequal_shapes_need_a_collate_function(kind):
  source = [RAGGED[kind](k) for k in range(12)]
  with pytest.raises(UserError, match='collate function'):
    next(samples.Batches(source, 12, WHOLE, 0))
  rows = next(samples.Batches(source, 12, WHOLE, 0, list))
  assert set(map(id, rows)) == set(map(id, source))


@pytest.mark.parametrize('kind', ROWS | RAGGED)
def test_describe_tells_any_rows_apart(kind):
  make = (ROWS | RAGGED)[kind]
  one, copy, other = (
    samples.describe([make(k) for k in range(start, start + 12)])
    for start in (0, 0, 1)
  )
  assert one == copy != other


def test_a_subclass_may_have_its_own_source():
  class Named(samples.Batches):
    def __init__(self, source):
      super().__init__(source, 2, WHOLE, 0)
      self.source = 'an attribute of its own'

  source = [{'x': 1}]
  assert samples.Batches(source, 2, WHOLE, 0).source is source
  assert Named(source).source == 'an attribute of its own'


@pytest.mark.parametrize(
  'column', [np.array(['a', 'b']), ['a', 'b'], np.array([None, b'a'])]
)
def test_a_column_of_strings_is_named_once(column):
  with pytest.raises(UserError) as caught:
    entry.converted({'x': np.ones(2), 'about': {'text': column}})
  (problem,) = caught.value.problems
  assert problem.where == 'task.batches, about/text'


class Captioned(LineTask):
  def batches(self, split, lease):
    for batch in super().batches(split, lease):
      yield batch | {'caption': ['a line'] * len(batch['x'])}


@pytest.mark.integration
@pytest.mark.parametrize('preset', ['diloco', 'data_parallel'])
@pytest.mark.parametrize('runtime', ['threads', 'virtual', 'one_program'])
def test_a_run_names_a_column_of_strings(runtime, preset):
  config = make_config(steps=8, preset=preset)
  with pytest.raises(UserError, match='caption: got strings'):
    diloco_jax.run(Captioned(), config, runtime)


def nested(rows):
  texts = ['é' * k for k in rows]
  inputs = {'ids': np.array(rows), 'texts': texts, 'array': np.array(texts)}
  return Pair(inputs, (None, np.float32(rows), np.array(texts, object)))


def from_workers(batches, count):
  fed = feed.start(batches, workers=2, stall_s=60.0)
  try:
    feeds.warm_up(fed)
    return list(itertools.islice(fed, count))
  finally:
    fed.close()


@pytest.mark.integration
def test_workers_carry_any_structure():
  make = functools.partial(samples.Batches, range(12), 4, WHOLE, 0, nested)
  found, expected = from_workers(make(), 5), list(itertools.islice(make(), 5))
  assert jax.tree.structure(found) == jax.tree.structure(expected)
  jax.tree.map(np.testing.assert_array_equal, found, expected)
  assert type(found[0].x['texts'][0]) is str


def test_nested_metadata_that_does_not_stack_stays_as_it_is():
  rows = [{'x': k, 'meta': {'tags': ['a'] * k}} for k in range(4)]
  batch = next(samples.Batches(rows, 4, WHOLE, 0))
  assert [len(x['tags']) for x in batch['meta']] == batch['x'].tolist()
