"""Corpora as other projects distribute them, and as crawls damage them."""

import gzip
import json
import pathlib

import numpy as np
import pytest

from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import inputs
from diloco_jax.data.text import text_data
from diloco_jax.data.text import token_cache
from diloco_jax.data.text.token_cache import encoding
from diloco_jax.errors import UserError
from tests.data import cached

IDS = np.random.default_rng(0).integers(0, 50_000, 4000)
HASH = '0123456789abcdef' * 2
# For each project, its token file, the type of its ids, and the files beside it.
FOLDERS = {
  'nanoGPT': ('train.bin', '<u2', ['input.txt', 'prepare.py', 'meta.pkl']),
  'Megatron': (
    'web_text_document.bin',
    '<i4',
    [
      'web_text_document.idx',
      'web_text_document_train_indexmap_8ns_2048sl_1234s_doc_idx.npy',
      f'index-cache/{HASH}_shuffle_idx.npy',
      f'index-cache/{HASH}.dsc',
      f'cache/GPTDataset_indices/{HASH}-GPTDataset-train-sample_index.npy',
      f'cache/GPTDataset_indices/{HASH}-GPTDataset-train-description.txt',
      'web.jsonl',
    ],
  ),
  'Dolma': ('part-0-00000.npy', '<u4', ['part-0-00000.csv.gz']),
  'datatrove': (
    '000_web.ds',
    '<u2',
    ['000_web.ds.index', '000_web.ds.metadata'],
  ),
}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path / 'cache'))
  monkeypatch.setattr(encoding, 'BATCH_BYTES', 2000)
  pathlib.Path('corpus').mkdir()


def prepare(out=None, **settings):
  """Returns the manifest of the corpus, and its warnings as one text."""
  options = DataOptions(path='corpus', **settings)
  made = token_cache.prepare(options, out=out)
  return made, '\n'.join(text_data.source_warnings([(options, made)]))


def tokens(made):
  return np.concatenate([cached.read_split(made, x) for x in ('train', 'test')])


def write_folder(name):
  file, dtype, others = FOLDERS[name]
  IDS.astype(dtype).tofile(f'corpus/{file}')
  if name == 'nanoGPT':
    IDS[:3000].astype(dtype).tofile('corpus/train.bin')
    IDS[3000:].astype(dtype).tofile('corpus/val.bin')
  for other in map(pathlib.Path('corpus').joinpath, others):
    other.parent.mkdir(parents=True, exist_ok=True)
    if other.suffix == '.npy':
      np.save(other, np.arange(100))
    else:
      other.write_text('{"text": "Not to be trained on."}')


@pytest.mark.parametrize('out', [None, 'tokens'])
@pytest.mark.parametrize('name', FOLDERS)
def test_a_frameworks_folder_gives_its_token_ids(name, out):
  write_folder(name)
  made, warnings = prepare(out)
  np.testing.assert_array_equal(tokens(made), IDS)
  source = {'nanoGPT': 'input.txt', 'Megatron': 'web.jsonl'}.get(name)
  assert f'leaving out {source}' in warnings if source else not warnings


def test_an_older_run_reads_the_source_text_as_before_and_warns():
  write_folder('nanoGPT')
  made, warnings = prepare(reader=2)
  assert len(tokens(made)) > len(IDS)
  assert 'training on input.txt, prepare.py besides' in warnings


def test_text_that_was_put_beside_a_token_file_is_trained_on_with_a_warning():
  IDS.astype('<u2').tofile('corpus/web.bin')
  pathlib.Path('corpus/notes.txt').write_text('More text.')
  made, warnings = prepare()
  assert len(tokens(made)) == len(IDS) + len('More text.')
  assert 'training on notes.txt' in warnings


def write_shards(last=b'', count=4):
  """Writes shards of 200 documents. The last has one more line in its middle."""
  for shard in range(count):
    lines = [
      json.dumps({'text': f'<Page {k} of {shard}>'}).encode()
      for k in range(200)
    ]
    if last and shard == count - 1:
      lines.insert(100, last)
    content = gzip.compress(b'\n'.join(lines) + b'\n', mtime=0)
    file = pathlib.Path(f'corpus/{shard}.jsonl.gz')
    if not file.exists() or file.read_bytes() != content:
      file.write_bytes(content)


def test_a_lone_surrogate_is_repaired_and_counted():
  write_shards(rb'{"text": "half of \ud83d an emoji"}')
  made, warnings = prepare()
  assert 'half of \ufffd an emoji'.encode() in tokens(made).tobytes()
  assert (made.documents, made.counts) == (801, {'repaired': 1})
  assert warnings.startswith('1 of the records in corpus had half')


@pytest.mark.parametrize(
  'line',
  [
    b'{"text": "cut o',
    b'{"text": 5}',
    b'{"other": "x"}',
    b'not JSON',
    b'{"text" "x"}',
  ],
)
def test_an_unreadable_record_is_skipped_on_request(line):
  write_shards()
  clean = tokens(prepare()[0])
  write_shards(line)
  with pytest.raises(UserError, match=r'line 101.*data\.skip_unusable'):
    prepare()
  made, warnings = prepare(skip_unusable=True)
  np.testing.assert_array_equal(tokens(made), clean)
  assert made.counts == {'unreadable': 1}
  assert 'left out by data.skip_unusable' in warnings


def test_an_invalid_byte_and_a_short_row_are_tolerated_on_request():
  rows = b''.join(b'%d,Row %d\n' % (k, k) for k in range(300))
  pathlib.Path('corpus/a.csv').write_bytes(b'id,text\n1,caf\xe9\n2\n' + rows)
  made, _ = prepare(skip_unusable=True)
  assert (made.documents, made.counts) == (
    301,
    {'repaired': 1, 'unreadable': 1},
  )


def test_damaged_conversations_are_counted_too():
  turns = [{'role': x, 'content': 'Hi'} for x in ('user', 'assistant')]
  good = json.dumps({'messages': turns})
  lines = ['{"messages": [', good.replace('Hi', r'\ud83d'), *200 * [good]]
  pathlib.Path('corpus/a.jsonl').write_text('\n'.join(lines))
  made, _ = prepare(
    skip_unusable=True,
    chat_template='{% for x in messages %}{{ x.content }}\n{% endfor %}',
  )
  assert (made.documents, made.counts, made.chat['repaired']) == (
    201,
    {'unreadable': 1},
    1,
  )


@pytest.mark.parametrize(('bad', 'is_refused'), [(8, False), (9, True)])
def test_at_most_one_percent_is_skipped(bad, is_refused):
  write_shards(b'\n'.join(bad * [b'{"text": 5}']))
  if is_refused:
    with pytest.raises(UserError, match='9 unreadable records among 809'):
      prepare(skip_unusable=True)
  else:
    assert prepare(skip_unusable=True)[0].counts == {'unreadable': 8}


@pytest.fixture
def files_read(monkeypatch):
  names, read = [], inputs.read

  def noted(source, field, dtype, progress=None, *rest):
    if progress:  # Otherwise, it only looks for conversations.
      names.append(source.name)
    return read(source, field, dtype, progress, *rest)

  monkeypatch.setattr(inputs, 'read', noted)
  return names


def test_a_wrong_field_is_refused_before_the_corpus_is_read(files_read):
  write_shards(count=20)
  with pytest.raises(UserError, match=r'at most 1%(.|\n)*data\.field'):
    prepare(skip_unusable=True, field='content')
  assert len(files_read) == 1


@pytest.mark.parametrize('out', [None, 'tokens'])
@pytest.mark.parametrize('remedy', ['repair', 'remove', 'skip'])
def test_it_continues_from_the_finished_files(remedy, out, files_read):
  write_shards(b'not JSON')
  with pytest.raises(UserError):
    prepare(out)
  if remedy == 'repair':
    write_shards()
  elif remedy == 'remove':
    pathlib.Path('corpus/3.jsonl.gz').unlink()
  files_read.clear()
  made, _ = prepare(out, skip_unusable=remedy == 'skip')
  assert files_read == ['3.jsonl.gz'] * (remedy != 'remove')
  again, _ = prepare('again', skip_unusable=True)
  assert (made.fingerprint, made.counts) == (again.fingerprint, again.counts)


@pytest.mark.parametrize('out', [None, 'tokens'])
def test_a_finished_file_that_has_changed_is_read_again(out):
  write_shards(b'not JSON')
  with pytest.raises(UserError):
    prepare(out)
  write_shards()
  pathlib.Path('corpus/1.jsonl.gz').write_bytes(
    gzip.compress(b'{"text": "New."}')
  )
  assert prepare(out)[0].fingerprint == prepare('again')[0].fingerprint
