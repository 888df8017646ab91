"""The token cache: splits, reuse, resuming, locks and bad input."""

import errno
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
from unittest import mock

import fsspec
import numpy as np
import pytest

from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import inputs
from diloco_jax.data.text import token_cache
from diloco_jax.data.text import tokenizer
from diloco_jax.data.text.token_cache import encoding
from diloco_jax.data.text.token_cache import folders
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.data.text.token_cache import writer
from diloco_jax.errors import UserError
from tests.data import cached
from tests.data import object_store
from tests.data import tokenizer_test

TEXTS = [f'<Document {k} is about the sea.>' for k in range(500)]
LONG = ' '.join(f'the boat {k} sails,\nand café {k} opens.' for k in range(300))


@pytest.fixture(autouse=True)
def small(tmp_path, monkeypatch):
  """Makes small inputs span many pieces, batches, checkpoints and shards."""
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path / 'cache'))
  monkeypatch.setattr(manifest, 'SHARD_TOKENS', 3000)
  monkeypatch.setattr(encoding, 'PIECE_CHARACTERS', 200)
  monkeypatch.setattr(encoding, 'BATCH_BYTES', 1000)
  monkeypatch.setattr(writer, 'CHECKPOINT_S', 0)
  monkeypatch.setattr(os, 'fsync', lambda _: None)


@pytest.fixture
def bpe(tmp_path):
  return tokenizer_test.byte_pairs(tmp_path / 'bpe.json')


def jsonl(file, texts=TEXTS):
  file.parent.mkdir(exist_ok=True)
  file.write_text(''.join(json.dumps({'text': x}) + '\n' for x in texts))
  return file


def prepare(path, out=None, progress=None, vocab=None, **settings):
  options = DataOptions(path=str(path), **settings)
  return token_cache.prepare(
    options, out=out and str(out), progress=progress, vocab=vocab
  )


def documents(made, split):
  text = cached.read_split(made, split).tobytes().decode()
  return text.replace('>', '>\n').splitlines()


def everything(made):
  parts = [cached.read_split(made, x) for x in ('train', 'test')]
  return np.concatenate(parts).tolist()


def test_documents_are_held_out_by_content(tmp_path):
  made = prepare(jsonl(tmp_path / 'a.jsonl'))
  train, test = documents(made, 'train'), documents(made, 'test')
  assert sorted(train + test) == sorted(TEXTS)
  assert 10 <= len(test) == made.test_documents <= 30
  twice = prepare(jsonl(tmp_path / 'b.jsonl', TEXTS[::-1] + TEXTS))
  assert documents(twice, 'test') == test[::-1] + test
  assert twice.fingerprint != made.fingerprint


@pytest.mark.parametrize('others', [[], ['A short document.']])
def test_training_tokens_are_in_files_named_train(tmp_path, others):
  def is_held_out(text):
    return next(encoding.Cutter(None).add(text, ends=True)).held_out

  text = next(filter(is_held_out, (f'{k} {LONG}' for k in range(1000))))
  source = jsonl(tmp_path / 'a.jsonl', [*others, text])
  made = prepare(source, tmp_path / 'out')
  assert made == prepare(source, tmp_path / 'out')
  assert len(made.train) > 2
  assert [x.name for x in made.train] == [
    f'train-{k:06d}.tokens' for k in range(len(made.train))
  ]
  shards = made.train + made.test
  files = {x.name for x in (tmp_path / 'out').glob('*.tokens')}
  assert files == {x.name for x in shards}
  stored = b''.join(made.map(x).astype(np.uint8).tobytes() for x in shards)
  assert stored.decode() == ''.join([*others, text])


def test_a_large_document_is_not_held_out_against_a_small_one(tmp_path):
  def held_out(text):
    return next(encoding.Cutter(None).add(text, True)).held_out

  large = next(x for k in range(999) if held_out(x := f'{k} {LONG}'))
  made = prepare(jsonl(tmp_path / 'a.jsonl', [large, 'small']))
  assert made.tokens('train') == len(everything(made)) * 96 // 100


@pytest.mark.parametrize('kind', ['bpe', 'sentencepiece'])
def test_cutting_a_long_document_keeps_its_tokens(tmp_path, bpe, kind):
  path = bpe if kind == 'bpe' else tokenizer_test.pieces(tmp_path)
  (tmp_path / 'long.txt').write_text(LONG, 'utf-8')
  plain = prepare(tmp_path / 'long.txt', tokenizer=path)
  record = prepare(jsonl(tmp_path / 'long.jsonl', [LONG]), tokenizer=path)
  known = tokenizer.load(path)
  assert everything(plain) == [*known.encode([LONG])[0], known.end]
  assert (plain.documents, plain.fingerprint) == (1, record.fingerprint)


@pytest.mark.parametrize('text', [LONG, '海' * 1000, 'a' * 400])
@pytest.mark.parametrize('step', [1, 200, 333])
def test_pieces_do_not_depend_on_how_the_text_arrives(text, step):
  cutter, found = encoding.Cutter(None), []
  for start in range(0, len(text), step):
    found += cutter.add(text[start : start + step], False)
  found += cutter.add('', True)
  assert found == list(encoding.Cutter(None).add(text, True))
  assert ''.join(x.content for x in found) == text


def test_a_second_start_reads_nothing_until_a_file_changes(tmp_path, bpe):
  file = jsonl(tmp_path / 'a.jsonl')
  made = prepare(file, tokenizer=bpe)
  with (
    mock.patch.object(inputs, 'read', side_effect=AssertionError),
    mock.patch.object(tokenizer, 'load', side_effect=AssertionError),
  ):
    assert prepare(file, tokenizer=bpe) == made
  assert prepare(file).fingerprint != made.fingerprint
  stamp = file.stat().st_mtime_ns + 10**9
  jsonl(file, TEXTS[::-1])  # The size stays the same.
  os.utime(file, ns=(stamp, stamp))
  assert prepare(file, tokenizer=bpe).fingerprint != made.fingerprint


@pytest.mark.parametrize('batches', [1, 7, 14, 25])
def test_a_resumed_preparation_is_identical(tmp_path, bpe, batches):
  source = jsonl(tmp_path / 'data' / 'a.jsonl').parent
  (source / 'b.txt').write_text(LONG, 'utf-8')
  whole, rest = [], []
  expected = prepare(source, tmp_path / 'whole', whole.append, tokenizer=bpe)
  stop = mock.Mock(side_effect=[None] * batches + [KeyboardInterrupt])
  with pytest.raises(KeyboardInterrupt):
    prepare(source, tmp_path / 'out', stop, tokenizer=bpe)
  with pytest.raises(UserError, match='unfinished'):
    prepare(tmp_path / 'out', tokenizer=bpe)
  # A kill also leaves tokens that no checkpoint counts.
  shards = sorted((tmp_path / 'out').glob('train-*'))
  with open(tmp_path / 'out' / f'train-{len(shards):06d}.tokens', 'wb') as file:
    file.write(b'extra')
  for shard in shards[-1:]:
    shard.write_bytes(shard.read_bytes() + b'odd')
  with mock.patch.object(tokenizer, 'arrays', wraps=tokenizer.arrays) as spy:
    made = prepare(source, tmp_path / 'out', rest.append, tokenizer=bpe)
  assert made.to_json() == expected.to_json()
  assert everything(made) == everything(expected)
  assert spy.call_count <= 29 - batches
  assert rest[-1] == whole[-1] and rest[-1].done == rest[-1].total


def test_a_waiter_sees_progress_and_takes_over_from_a_dead_holder(tmp_path):
  file, out = jsonl(tmp_path / 'a.jsonl'), tmp_path / 'out'
  stop = mock.Mock(side_effect=[None] * 3 + [KeyboardInterrupt])
  with pytest.raises(KeyboardInterrupt):
    prepare(file, out, stop)
  hold = (
    'import fcntl, sys; f = open(sys.argv[1]); fcntl.flock(f, fcntl.LOCK_EX);'
    ' print(flush=True); input()'
  )
  command = [sys.executable, '-S', '-c', hold, out / folders.LOCK]
  seen = []
  with subprocess.Popen(
    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
  ) as holder:
    holder.stdout.readline()
    made = prepare(file, out, lambda x: (seen.append(x), holder.kill()))
  assert seen[0].waiting and seen[0].tokens > 0 and not seen[-1].waiting
  assert made.fingerprint == prepare(file).fingerprint


@pytest.mark.parametrize('remote', [False, True])
def test_a_prepared_folder_needs_no_source(tmp_path, bpe, remote, monkeypatch):
  monkeypatch.setattr(inputs, 'filesystem', fsspec.url_to_fs)
  out = f'memory://bucket/{tmp_path.name}' if remote else tmp_path / 'out'
  file = jsonl(tmp_path / 'a.jsonl')
  made = prepare(file, out, tokenizer=bpe)
  assert prepare(file, out, tokenizer=bpe) == made
  with pytest.raises(UserError, match='other inputs or settings'):
    prepare(file, out)
  expected = everything(prepare(file, tokenizer=bpe))
  file.unlink()
  shutil.rmtree(tmp_path / 'cache')
  moved = shutil.copy(bpe, tmp_path / 'moved.json')
  assert everything(prepare(out, tokenizer=str(moved))) == expected
  with pytest.raises(UserError, match=r'data\.tokenizer.*bpe\.json'):
    prepare(out)
  with pytest.raises(UserError, match=r'data\.field'):
    prepare(out, tokenizer=bpe, field='content')


def test_held_out_data_is_chosen_when_tokenizing(tmp_path):
  made = prepare(jsonl(tmp_path / 'a.jsonl'), tmp_path / 'out')
  other = jsonl(tmp_path / 'b.jsonl', ['<One.>', '<Two.>'])
  with pytest.raises(UserError, match=r'data\.eval_path'):
    prepare(made.root, eval_path=str(other))
  made = prepare(tmp_path / 'a.jsonl', eval_path=str(other))
  assert documents(made, 'train') == TEXTS
  assert documents(made, 'test') == ['<One.>', '<Two.>']


def test_damage_is_an_error_or_is_repaired_from_the_source(tmp_path):
  file = jsonl(tmp_path / 'a.jsonl')
  made = prepare(file, tmp_path / 'out')
  shard = pathlib.Path(made.location(made.train[1]))
  shard.write_bytes(shard.read_bytes()[::-1])
  with pytest.raises(UserError, match=f'{shard.name}.*wrong checksum'):
    everything(prepare(made.root))
  shard.write_bytes(b'short')
  with pytest.raises(UserError, match=f'{shard.name}.*5 of 3000 bytes'):
    prepare(made.root)
  (tmp_path / 'out' / manifest.FILE).write_text('[1')
  with pytest.raises(UserError, match='unreadable manifest'):
    prepare(made.root)
  cached = prepare(file)
  os.unlink(cached.location(cached.train[0]))
  assert everything(prepare(file)) == everything(cached)


def test_bad_input_leaves_no_cache(tmp_path):
  file = jsonl(tmp_path / 'a.jsonl')
  file.write_text(file.read_text() + '{"text": \n')
  with pytest.raises(UserError, match=r'a\.jsonl.*line 501'):
    prepare(file)
  left = {x.name for x in (tmp_path / 'cache').rglob('*') if x.is_file()}
  assert left <= {folders.LOCK}
  with pytest.raises(UserError, match='no text'):
    prepare(jsonl(file, ['', '']))


def test_a_file_that_changes_meanwhile_is_refused(tmp_path):
  file = jsonl(tmp_path / 'a.jsonl')
  with pytest.raises(UserError, match='changed'):
    prepare(file, progress=lambda _: os.utime(file, (1, 1)))


def test_out_never_mixes_with_other_files(tmp_path):
  file = jsonl(tmp_path / 'data' / 'a.jsonl')
  with pytest.raises(UserError, match=r'a\.jsonl'):
    prepare(file, file.parent)
  with pytest.raises(UserError, match='outside'):
    prepare(file.parent, file.parent / 'out')
  assert os.listdir(file.parent) == ['a.jsonl']


def test_a_cache_that_cannot_be_written(tmp_path, monkeypatch):
  file = jsonl(tmp_path / 'a.jsonl')
  (tmp_path / 'cache').touch()
  with pytest.raises(UserError, match='writable folder'):
    prepare(file, cache_dir=str(tmp_path / 'cache'))
  monkeypatch.setattr(tempfile, 'tempdir', str(tmp_path))
  full = OSError(errno.ENOSPC, 'No space left on device')
  with (
    mock.patch.object(os, 'fsync', side_effect=full),
    pytest.raises(UserError, match='No space left'),
  ):
    prepare(file)
  assert bytes(sorted(everything(prepare(file)))) == bytes(
    sorted(''.join(TEXTS).encode())
  )


def test_token_files_serve_in_place(tmp_path):
  ids = np.arange(10_000, dtype=np.uint16) % 300
  ids[7000] = 999
  np.save(tmp_path / 'a.npy', ids)
  np.save(tmp_path / 'wide.npy', ids.astype(np.int64))
  made = prepare(tmp_path / 'a.npy', vocab=1000)
  assert {made.location(x) for x in made.train} == {str(tmp_path / 'a.npy')}
  assert everything(made) == ids.tolist() and made.tokens('test') == 400
  copied = prepare(tmp_path / 'wide.npy', tmp_path / 'out')
  assert copied.fingerprint == made.fingerprint
  assert not any(os.path.isabs(x.name) for x in copied.train)
  for path in ('a.npy', 'out'):
    with pytest.raises(UserError, match=r'\.npy.*position 7000.*999'):
      prepare(tmp_path / path, vocab=999)
  np.save(tmp_path / 'negative.npy', np.array([5, 6, -1] * 50, np.int32))
  with pytest.raises(UserError, match=r'negative\.npy.*position 2.*-1'):
    prepare(tmp_path / 'negative.npy')


@pytest.mark.slow
@pytest.mark.parametrize('scheme', object_store.SCHEMES)
def test_buckets_hold_sources_prepared_folders_and_token_files(
  tmp_path, scheme
):
  file = jsonl(tmp_path / 'a.jsonl')
  local = prepare(file)
  ids = np.random.default_rng(0).integers(300, 50_000, 2**21).astype('<u2')
  with object_store.serve(scheme) as store:
    source = store.put('text/a.jsonl', file.read_bytes())
    prepare(source, f'{store.url}/out')
    made = prepare(f'{store.url}/out/')
    assert made.fingerprint == local.fingerprint
    assert everything(made) == everything(local)
    url = store.put('ids.bin', ids.tobytes())
    store.downloads.clear()
    made = prepare(url)
    assert {made.location(x) for x in made.train + made.test} == {url}
    assert made.tokens('train') + made.tokens('test') == len(ids)
    assert sum(store.downloads) < ids.nbytes / 4


def test_the_progress_follows_the_tokens(tmp_path):
  file, seen = tmp_path / 'a.txt', []
  file.write_text(''.join(f'line {k}\n' for k in range(50_000)))
  prepare(file, progress=seen.append)
  assert 0 < seen[0].done < seen[-1].done == seen[-1].total
  # Each byte is one token.
  assert all(abs(x.done - x.tokens) < 0.01 * x.total for x in seen)
