"""The token cache on files as people save them."""

import csv
import gzip
import io
import json

import numpy as np
import pyarrow
from pyarrow import parquet
import pytest

from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import corpus
from diloco_jax.data.text import token_cache
from diloco_jax.errors import UserError
from tests.data import cached

# None of these is chosen by content, so the tail of the last is held out.
TEXTS = [
  f'Café number {k} serves "tea, hot".\nIt opens at {k}.' for k in (0, 2, 3, 4)
]
ROWS = [{'id': k, 'text': text} for k, text in enumerate(TEXTS)]


@pytest.fixture(autouse=True)
def cache(tmp_path_factory, monkeypatch):
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path_factory.mktemp('cache')))


def lines(texts, field='text'):
  rows = ({'id': k, field: text} for k, text in enumerate(texts))
  return ''.join(json.dumps(row) + '\n' for row in rows).encode()


def as_csv():
  out = io.StringIO()
  writer = csv.DictWriter(out, ['id', 'text'])
  writer.writeheader()
  writer.writerows(ROWS)
  return out.getvalue().encode()


def as_parquet():
  out = io.BytesIO()
  parquet.write_table(pyarrow.Table.from_pylist(ROWS), out)
  return out.getvalue()


def assert_four_documents(path):
  loaded = cached.load(str(path))
  whole = ''.join(TEXTS).encode()
  cut = len(whole) * 96 // 100
  assert loaded.documents == 4
  assert loaded.train.tobytes() == whole[:cut]
  assert loaded.test.tobytes() == whole[cut:]


FILES = {
  'lines.json': lambda: lines(TEXTS),
  'upper.JSONL': lambda: lines(TEXTS),
  'bom.jsonl': lambda: b'\xef\xbb\xbf' + lines(TEXTS),
  'array.json': lambda: json.dumps(ROWS, indent=2).encode(),
  'table.csv': as_csv,
  'table.parquet': as_parquet,
  'c4-train.00000-of-00001.json.gz': lambda: gzip.compress(lines(TEXTS)),
  'pile.jsonl.zst': lambda: pyarrow.compress(lines(TEXTS), 'zstd', True),
}


@pytest.mark.parametrize('name', FILES)
def test_every_format_gives_the_same_tokens(tmp_path, name):
  (tmp_path / name).write_bytes(FILES[name]())
  assert_four_documents(tmp_path / name)


def test_a_folder_of_parquet_files_is_a_hugging_face_dataset(tmp_path):
  pytest.importorskip('datasets')
  (tmp_path / 'table.parquet').write_bytes(as_parquet())
  assert_four_documents(f'hf:{tmp_path}')


@pytest.mark.parametrize('other', ['README.md', 'dataset_info.json'])
def test_metadata_is_left_out(tmp_path, other):
  (tmp_path / 'part0.jsonl').write_bytes(lines(TEXTS[:2]))
  (tmp_path / 'part1.jsonl').write_bytes(lines(TEXTS[2:]))
  (tmp_path / other).write_text('{"description": "Four documents."}')
  assert_four_documents(tmp_path)
  assert_four_documents(tmp_path / '*.jsonl')
  assert other in token_cache.prepare(DataOptions(path=str(tmp_path))).summary


def test_a_validation_file_is_the_held_out_set(tmp_path):
  train = [f'Training text {k}.' for k in range(200)]
  (tmp_path / 'train.jsonl').write_bytes(lines(train))
  (tmp_path / 'validation.jsonl').write_bytes(lines(TEXTS))
  loaded = cached.load(str(tmp_path))
  assert loaded.train.tobytes().decode() == ''.join(train)
  assert loaded.test.tobytes().decode() == ''.join(TEXTS)


@pytest.mark.parametrize('vocab', [128, 50257])
def test_token_files_give_their_ids(tmp_path, vocab):
  ids = np.random.default_rng(0).integers(10, vocab, 1000).astype(np.uint16)
  ids.tofile(tmp_path / 'tokens.bin')
  loaded = cached.load(str(tmp_path / 'tokens.bin'))
  np.testing.assert_array_equal(loaded.train, ids[:960])
  np.testing.assert_array_equal(loaded.test, ids[960:])


def test_another_field_is_named_and_can_be_chosen(tmp_path):
  file = tmp_path / 'content.jsonl'
  file.write_bytes(lines(TEXTS, 'content'))
  with pytest.raises(UserError, match=r'data\.field') as caught:
    cached.load(str(file))
  (problem,) = caught.value.problems
  assert 'id' in problem.got and 'content' in problem.got
  made = token_cache.prepare(DataOptions(path=str(file), field='content'))
  assert made.documents == 4


def test_the_default_corpus_keeps_its_split(tmp_path):
  released = corpus.default()
  made = token_cache.prepare(DataOptions(), out=str(tmp_path / 'out'))
  for split in ('train', 'test'):
    found = cached.read_split(made, split)
    assert np.array_equal(found, getattr(released, split))
