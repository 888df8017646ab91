"""The same documents give the same text in every format."""

import bz2
import csv
import gzip
import io
import json
import lzma
import struct
import sys
import types

from array_record.python import array_record_module
import numpy as np
import pyarrow as pa
from pyarrow import parquet
import pytest

from diloco_jax.data.text import inputs
from diloco_jax.data.text.inputs import base
from diloco_jax.errors import UserError
from tests.data import object_store

TEXTS = ['Two\nlines.', 'Crème, "tea"; and\tmilk', '[1] {a}\u2028 🌍', 'NA']
ROWS = [{'id': k, 'text': x} for k, x in enumerate(TEXTS)]
LINES = ''.join(json.dumps(x, ensure_ascii=False) + '\n' for x in ROWS)
TABLE = pa.table({'id': range(6), 'Text': [None, *TEXTS, '']})
COMPRESSORS = {
  'gz': gzip.compress,
  'bz2': bz2.compress,
  'xz': lzma.compress,
  'zst': lambda x: pa.compress(x, 'zstd', asbytes=True),
}


def delimited(separator):
  file = io.StringIO()
  writer = csv.writer(file, delimiter=separator, lineterminator='\n')
  writer.writerows([('id', 'TEXT'), (), *enumerate(TEXTS), (9, '')])
  return file.getvalue()


def arrow(writer):
  file = io.BytesIO()
  with writer(file, TABLE.schema) as opened:
    opened.write_table(TABLE.slice(0, 3))
    opened.write_table(TABLE.slice(3))
  return file.getvalue()


def npy(array):
  file = io.BytesIO()
  np.save(file, array)
  return file.getvalue()


def llm_c(magic, version, ids):
  header = np.zeros(256, '<i4')
  header[:3] = magic, version, len(ids)
  return header.tobytes() + ids.tobytes()


def lit_gpt(code, ids):
  return struct.pack('<7sQBQ', b'LITPKDS', 1, code, len(ids)) + ids.tobytes()


def documents(path, field='', **options):
  texts, continues = [], False
  for source in inputs.find(str(path), **options).train:
    for chunk in inputs.read(source, field):
      first = texts.pop() if continues else ''
      texts += [first + chunk.texts[0], *chunk.texts[1:]]
      continues = chunk.continues
  return texts


@pytest.fixture
def write(tmp_path):
  def write(name, data):
    path = tmp_path / name
    path.write_bytes(data.encode() if isinstance(data, str) else data)
    return path

  return write


SAVED = {
  'a.jsonl': LINES,
  'lines.json': '\n' + LINES.replace('\n', '\n\n') + '{"text": null}',
  'upper.JSONL': LINES.replace('"text"', '"Text"'),
  'array.json': json.dumps(ROWS),
  'indented.json': json.dumps(ROWS, indent=2),
  'a.csv': delimited(','),
  'semicolons.csv': delimited(';'),
  'a.tsv': delimited('\t'),
}
ENCODINGS = ('utf-8', 'utf-8-sig', 'utf-16', 'utf-16-be', 'utf-32')


@pytest.mark.parametrize('name', SAVED)
@pytest.mark.parametrize('chunk', [3, base.CHUNK_BYTES])
def test_text_formats_however_saved(write, monkeypatch, name, chunk):
  monkeypatch.setattr(base, 'CHUNK_BYTES', chunk)
  for encoding in ENCODINGS:
    for newline in ('\n', '\r\n', '\r'):
      data = SAVED[name].replace('\n', newline).encode(encoding)
      assert documents(write(name, data)) == TEXTS
      assert documents(write('unnamed', data)) == TEXTS


@pytest.mark.parametrize(
  ('name', 'text', 'expected'),
  [
    ('a.csv', 'Export\n\n' + delimited(';'), TEXTS),
    ('a.csv', 'text\none; two\n', ['one; two']),
    ('a.tsv', 'id\ttext\n1\t"Go," I said.\n', ['"Go," I said.']),
    ('a.csv', 'id, text\n1, "a, b"\n', ['a, b']),
    ('a.txt', 'x' * 99 + '\0', ['x' * 99 + '\0']),
    ('a.json', json.dumps(TEXTS), TEXTS),
    ('a.jsonl', 2 * ('\ufeff' + LINES), 2 * TEXTS),
    ('a', 2 * (json.dumps({'text': 'x' * 70_000}) + '\n'), 2 * ['x' * 70_000]),
  ],
  ids=range(8),
)
def test_other_layouts(write, name, text, expected):
  assert documents(write(name, text)) == expected


@pytest.mark.parametrize('suffix', COMPRESSORS)
def test_compression(write, suffix):
  compress, data = COMPRESSORS[suffix], LINES.encode()
  members = compress(data[:50]) + compress(data[50:])
  assert documents(write(f'c4-train.0-of-1.json.{suffix}', members)) == TEXTS
  assert documents(write('unnamed', members)) == TEXTS
  with pytest.raises(UserError, match=r'cut.*truncated archive'):
    documents(write('cut', members[:-5]))


@pytest.mark.parametrize(
  'writer', [parquet.ParquetWriter, pa.ipc.new_file, pa.ipc.new_stream]
)
def test_columnar_formats(write, writer):
  path = write('unnamed', arrow(writer))
  assert documents(path) == TEXTS
  assert documents(f'hf:{path.parent}') == TEXTS
  with pytest.raises(UserError, match='the fields id, Text'):
    documents(path, 'body')


def test_array_record(tmp_path, write):
  path = tmp_path / 'unnamed'
  writer = array_record_module.ArrayRecordWriter(str(path), 'group_size:2')
  for text in TEXTS:
    writer.write(text.encode())
  writer.close()
  assert documents(path) == TEXTS
  assert documents(write('a.gz', gzip.compress(path.read_bytes()))) == TEXTS


@pytest.mark.parametrize(
  ('name', 'text'),
  [
    ('a.txt', '[1] A footnote.\n[2] Another.\n'),
    ('a.txt', '{"text": "hi"} is a record.\nProse follows.\n'),
    ('a.txt', 'Well, text, you see\nis, after all, text\n'),
    ('a.txt', 'text\nis a word\n'),
    ('a.txt', 'PAR1 and BZh9 are signatures.'),
    ('a.py', LINES),
    ('a.md', 'id|text\n-|-\n1|one\n'),
  ],
)
def test_prose_stays_text(write, monkeypatch, name, text):
  monkeypatch.setattr(base, 'CHUNK_BYTES', 5)
  assert documents(write(name, text)) == [text]


SMALL, LARGE = np.arange(60) % 27, np.arange(60) * 2000


@pytest.mark.parametrize(
  ('name', 'data', 'ids'),
  [
    ('chars.bin', SMALL.astype('<u2').tobytes(), SMALL),
    ('gpt2.bin', (LARGE // 3).astype('<u2').tobytes(), LARGE // 3),
    ('a.bin', np.array([35615, 8, 7], '<u2').tobytes(), [35615, 8, 7]),
    ('a.bin', LARGE.astype('<u4').tobytes(), LARGE),
    ('a.bin', SMALL.astype('<u4').tobytes(), SMALL),
    ('a.bin', LARGE.astype('<i8').tobytes(), LARGE),
    ('a.bin', llm_c(20240520, 1, SMALL.astype('<u2')), SMALL),
    ('a.bin', llm_c(20240801, 7, LARGE.astype('<u4')), LARGE),
    ('a.npy', npy(LARGE.astype('>i4').reshape(6, 10)), LARGE),
    ('a.bin', lit_gpt(8, SMALL.astype('<u2')), SMALL),
    ('a.bin', lit_gpt(4, LARGE.astype('<i4')), LARGE),
  ],
  ids=range(11),
)
def test_token_files(write, name, data, ids):
  (source,) = inputs.find(str(write(name, data))).train
  assert list(np.concatenate(list(inputs.read(source)))) == list(ids)
  dtype, offset, tokens = inputs.token_file(source)
  assert list(np.frombuffer(data, dtype, tokens, offset)) == list(ids)
  (packed,) = inputs.find(str(write(f'{name}.xz', lzma.compress(data)))).train
  assert inputs.token_file(packed) is None
  assert list(np.concatenate(list(inputs.read(packed)))) == list(ids)


@pytest.mark.parametrize('items', [1, 200, 50_000])
def test_a_chunk_of_litdata_is_refused(write, items):
  ids = np.arange(20 * items, dtype='<i4')
  offsets = 4 * (items + 2) + 80 * np.arange(items + 1)
  header = np.array([items, *offsets], '<u4').tobytes()
  with pytest.raises(UserError, match='litdata'):
    documents(write('chunk-0-0.bin', header + ids.tobytes()))


BAD = {
  'field.jsonl': ('{"id": 1, "content": "a"}', 'line 1.*fields id, content'),
  'cut.jsonl': (LINES + '{"text": "a', 'line 5.*truncated JSON'),
  'cut.json': (json.dumps(ROWS)[:-1], 'truncated JSON array'),
  'number.jsonl': ('{"text": 1}', 'line 1.*type int'),
  'quote.csv': ('id,text\n1,a\n2,"b\n3,c\n', 'line 3.*unclosed quote'),
  'cells.csv': ('id,text\n1,a, b\n', 'line 2.*3 cells'),
  'field.csv': ('id;body\n1;a\n', 'fields id, body'),
  'value.csv': ('kind,body\ntext,a\ntext,b\n', 'fields kind, body'),
  'empty.json': ('[{}]', 'no fields'),
  'cut.bin.gz': (gzip.compress(b'ab')[:10], 'truncated archive'),
  'latin.txt': (b'a' * 70_000 + b'\xe9 ', 'byte 70000 is not UTF-8'),
  'junk.txt': (bytes(range(256)), 'binary data'),
  'cut.parquet': (arrow(parquet.ParquetWriter)[:-9], 'Parquet'),
  'junk.array_record': ('junk', 'undamaged'),
  'a.zip': (b'PK\x03\x04', 'zip archive'),
  'odd.bin': (b'\x01\x00\x02', '3 bytes'),
  'cut.npy': (npy(SMALL)[:-8], '59 tokens.*60'),
  'float.npy': (npy(np.ones(3)), 'float64'),
}


@pytest.mark.parametrize('name', BAD)
def test_bad_input(write, name):
  data, message = BAD[name]
  (source,) = inputs.find(str(write(name, data))).train
  with pytest.raises(UserError, match=f'{name}.*{message}') as caught:
    list(inputs.read(source))
  assert len(caught.value.problems) == 1


def test_field(write):
  assert documents(write('a.jsonl', '{"Content": "a"}'), 'CONTENT') == ['a']


def test_record_limit(write, monkeypatch):
  monkeypatch.setattr(base, 'RECORD_BYTES_MAX', 1000)
  long = 'word\n' * 100_000
  for name, start in (('a.jsonl.gz', '{"text": "'), ('a.csv.gz', 'text\n"')):
    # The archive's end is damaged, but the reader never gets that far.
    path = write(name, gzip.compress((start + long).encode())[:-5])
    with pytest.raises(UserError, match='a record of more than'):
      documents(path)
  assert documents(write('a.txt', long)) == [long]


def test_limit_and_progress_span_files(tmp_path, write):
  write('a.jsonl', LINES)
  write('b.jsonl', LINES)
  assert documents(f'hf:{tmp_path}', limit=5) == [*TEXTS, TEXTS[0]]
  (source,) = inputs.find(str(tmp_path), limit=100).train
  steps = []
  list(inputs.read(source, progress=steps.append))
  assert steps == [len(LINES.encode())] * 2


def test_hub_data_sets_are_streamed(monkeypatch):
  def load_dataset(name, config, split, streaming):
    assert (name, config, split, streaming) == ('a/b', 'en', 'extra', True)
    while True:
      yield {'text': 'x' * 10_000}

  library = types.SimpleNamespace(load_dataset=load_dataset)
  monkeypatch.setitem(sys.modules, 'datasets', library)
  assert documents('hf:a/b:en', split='extra', limit=3) == ['x' * 10_000] * 3


@pytest.mark.slow
@pytest.mark.parametrize('scheme', ['s3', 'gs'])
def test_object_stores(scheme):
  with object_store.serve(scheme) as store:
    store.put('c/train/a.jsonl.gz', gzip.compress(LINES.encode()))
    one = store.put('c/train/b.parquet', arrow(parquet.ParquetWriter))
    store.put('c/val.bin', SMALL.astype('<u2').tobytes())
    assert documents(f'{store.url}/c') == 2 * TEXTS
    assert documents(f'{store.url}/c/*/*.gz') == documents(one) == TEXTS
    (held_out,) = inputs.find(f'{store.url}/c/').test
    assert held_out.version
    assert inputs.token_file(held_out) == ('<u2', 0, len(SMALL))
    with pytest.raises(UserError, match='no such file'):
      inputs.find(f'{store.url}/missing')
