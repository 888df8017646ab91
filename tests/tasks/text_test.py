"""The data of the text tasks."""

import dataclasses
import itertools

import jax
import numpy as np
import pytest

from diloco_jax.data import feed
from diloco_jax.data import samples
from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import corpus
from diloco_jax.data.text import token_cache
from diloco_jax.errors import UserError
from diloco_jax.migrations import whole_corpus
from diloco_jax.models.transformer import ModelOptions
from diloco_jax.tasks.language_model import LanguageModelTask
from tests.data import feeds
from tests.data import object_store

LEASE = samples.Lease(1, 2, 3, -1)


@pytest.fixture
def make(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  (tmp_path / 'lower.txt').write_text(' '.join(f'a{k}' for k in range(500)))
  (tmp_path / 'upper.txt').write_text('ABCDEFG' * 300)

  def task(vocab=256, **settings):
    data = DataOptions(
      sequence=8, batch=4, cache_dir=str(tmp_path / 'cache'), **settings
    )
    model = ModelOptions(width=8, depth=1, heads=1, vocab=vocab)
    return LanguageModelTask(model, data, seed=5)

  return task


def first(batches, count=3):
  return list(itertools.islice(batches, count))


def test_reader_1_and_the_default_corpus_keep_the_global_shuffle(
  make, tmp_path
):
  path = str(tmp_path / 'lower.txt')
  for task, whole in (
    (make(path=path, reader=1), whole_corpus.load(path)),
    (make(), corpus.default()),
  ):
    want = samples.Samples(whole.train, task.data, LEASE, 5)
    np.testing.assert_equal(first(task.batches('train', LEASE)), first(want))
    assert task.fingerprint() == whole.sha256
    assert not task.held_out_splits()


def test_a_mixture_has_a_held_out_split_for_each_source(make):
  task = make(mixture='3 lower.txt, 1 upper.txt')
  lines = task.prepare()
  assert [x.split(':')[0] for x in lines] == ['lower (75.0%)', 'upper (25.0%)']

  def upper_rows(split, lease=None):
    tokens = next(task.batches(split, lease))['tokens']
    return sum(chr(x).isupper() for x in tokens[:, 0])

  splits = task.held_out_splits()
  assert {k: upper_rows(x) for k, x in splits.items()} == {
    'lower': 0,
    'upper': 4,
  }
  assert upper_rows('test') == upper_rows('train', LEASE) == 1


def test_the_fingerprint_covers_tokens_and_weights(make):
  task = make(mixture='3 lower.txt, 1 upper.txt')
  same = make(mixture='6 lower.txt name=other, 2 upper.txt')
  assert task.fingerprint() == same.fingerprint()
  same.data = dataclasses.replace(same.data, mixture='1 lower.txt, 1 upper.txt')
  others = [same, make(path='lower.txt'), make(path='upper.txt')]
  assert len({x.fingerprint() for x in (task, *others)}) == 4


def test_token_files_need_no_tokenizer_but_a_large_enough_vocabulary(make):
  np.save('tokens.npy', np.arange(1000, dtype=np.uint16))
  task = make(path='tokens.npy', vocab=1000)
  tokens = next(task.batches('train', LEASE))['tokens']
  np.testing.assert_array_equal(np.diff(tokens), np.ones((4, 8)))
  assert task.sample(None, 4, jax.random.key(0)) == ''
  with pytest.raises(UserError, match=r'tokens.npy.*999.*model.vocab'):
    make(path='tokens.npy', vocab=999).prepare()


@pytest.mark.integration
@pytest.mark.parametrize('scheme', object_store.SCHEMES)
def test_a_bucket_gives_the_batches_of_a_local_copy(make, tmp_path, scheme):
  token_cache.prepare(make(path='lower.txt').data, out='prepared')
  np.save('tokens.npy', np.arange(2000, dtype=np.uint16) % 251)
  local = make(mixture='1 prepared, 1 tokens.npy')
  with object_store.serve(scheme) as store:
    folder = store.upload(tmp_path / 'prepared', 'prepared')
    file = store.put('tokens.npy', (tmp_path / 'tokens.npy').read_bytes())
    distant = make(mixture=f'1 {folder}, 1 {file}')
    for split, lease in (('train', LEASE), ('test', None)):
      np.testing.assert_equal(
        first(distant.batches(split, lease)), first(local.batches(split, lease))
      )


@pytest.mark.slow
def test_workers_make_the_batches_of_a_mixture(make):
  task = make(mixture='3 lower.txt, 1 upper.txt')
  workers = feed.start(task.batches('train', LEASE), 1, stall_s=60)
  try:
    feeds.warm_up(workers)
    got = first(workers)
  finally:
    workers.close()
  np.testing.assert_equal(got, first(task.batches('train', LEASE)))
  assert workers.restarts == 0
