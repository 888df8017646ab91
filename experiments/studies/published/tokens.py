"""Downloads and tokenizes the start of the corpus, in the authors' order.

`tokens.json` records the revisions and how far each file has come. The state of a
shuffled stream omits its buffer, so a resume shuffles the downloaded documents again,
and skips those that it has tokenized.
"""

from collections.abc import Iterator, Mapping, Sequence
import contextlib
import dataclasses
import hashlib
from importlib import metadata
import inspect
import itertools
import json
import os
import pathlib
import random
import shutil

import datasets
import huggingface_hub as hub
import numpy as np
from pyarrow import parquet
import tokenizers
import tqdm

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from experiments.studies.published import task

CORPUS = 'mlfoundations/dclm-baseline-1.0-parquet'
TOKENIZER = 'togethercomputer/LLaMA-2-7B-32K'
AUTHORS_DATASETS = '4.8.4'  # The version in their lock file.
TRAIN, HELD_OUT = task.FILES.values()
DOWNLOADS = 'downloads'
_RECORD = 'tokens.json'
_LIBRARIES = 'datasets', 'huggingface_hub', 'numpy', 'tokenizers'
_SEED = 42
_BUFFER = 10_000
_DOCUMENTS_PER_WRITE = 1000
_TIMEOUT_S = 10


@dataclasses.dataclass
class Record:
  """What a folder of tokens holds. The counts and checksums are by file name."""

  wanted: dict[str, int]
  revisions: dict[str, str]
  versions: dict[str, str]
  tokens: dict[str, int] = dataclasses.field(default_factory=dict)
  documents: dict[str, int] = dataclasses.field(default_factory=dict)
  sha256: dict[str, str] = dataclasses.field(default_factory=dict)

  @property
  def is_complete(self) -> bool:
    return self.sha256.keys() == self.wanted.keys()

  @property
  def missing(self) -> int:
    return sum(self.wanted.values()) - sum(self.tokens.values())

  def save(self, folder: pathlib.Path) -> None:
    text = json.dumps(dataclasses.asdict(self), indent=2)
    disk.write_atomic(folder / _RECORD, text)


@contextlib.contextmanager
def _hub() -> Iterator[hub.HfApi]:
  api = hub.HfApi()
  try:
    yield api
  except Exception as error:  # The Hub's HTTP library differs between versions.
    where, got = f'the Hub at {api.endpoint}', repr(error)
    fix = 'check the network, and repeat the command'
    raise UserError([Problem(where, got, 'an answer', fix)]) from error


def _refusal(path: pathlib.Path, got: object, expected: object) -> UserError:
  fix = 'restore that, or name another folder with --tokens'
  return UserError([Problem(str(path), str(got), str(expected), fix)])


def find(folder: pathlib.Path, wanted: Mapping[str, int]) -> Record:
  """Returns the folder's record or a new one. Only missing tokens need the Hub."""
  versions = {x: metadata.version(x) for x in _LIBRARIES}
  record = Record(dict(wanted), {}, versions)
  if (folder / _RECORD).exists():
    record = Record(**json.loads((folder / _RECORD).read_text()))
  elif any((folder / x).exists() for x in wanted):
    raise _refusal(folder, 'tokens of unknown origin', _RECORD)
  if record.wanted != wanted:
    raise _refusal(folder, f'a request for {wanted} tokens', record.wanted)
  if record.is_complete:
    return record
  if record.versions != versions:
    raise _refusal(folder, versions, f'{record.versions}, which began it')
  for name, kind in (CORPUS, 'dataset'), (TOKENIZER, 'model'):
    with _hub() as api:
      record.revisions[name] = api.repo_info(
        name,
        repo_type=kind,
        revision=record.revisions.get(name),
        expand=['sha'],
        timeout=_TIMEOUT_S,
      ).sha
  return record


def _files(revision: str) -> dict[str, list[str]]:
  with _hub() as api:
    names = api.list_repo_files(CORPUS, repo_type='dataset', revision=revision)
  names = sorted(x for x in names if x.endswith('.parquet'))
  random.Random(_SEED).shuffle(names)
  share = 1 - 0.05 - 0.05  # It rounds like the authors' share, unlike 0.9.
  middle, end = (int(len(names) * x) for x in (share, share + 0.05))
  return {TRAIN: names[:middle], HELD_OUT: names[middle:end]}


def _read(
  files: Sequence[str], revision: str, cache: str
) -> Iterator[dict[str, str | None]]:
  """Yields documents, and downloads a file only when it is reached."""
  for name in files:
    with _hub() as api:
      path = api.hf_hub_download(
        CORPUS, name, repo_type='dataset', revision=revision, cache_dir=cache
      )
    with parquet.ParquetFile(path) as file:
      for batch in file.iter_batches(_DOCUMENTS_PER_WRITE, columns=['text']):
        yield from batch.to_pylist()


def _texts(folder: pathlib.Path, name: str, revision: str) -> Iterator[str]:
  source = {
    'files': _files(revision)[name],
    'revision': revision,
    'cache': str(folder / DOWNLOADS),
  }
  stream = datasets.IterableDataset.from_generator(_read, gen_kwargs=source)
  if name == TRAIN:
    # Later versions would mix ten files, and so choose other documents.
    key = 'max_buffer_input_shards'
    mixes = key in inspect.signature(stream.shuffle).parameters
    options = {key: 1} if mixes else {}
    stream = stream.shuffle(seed=_SEED, buffer_size=_BUFFER, **options)
  return (x['text'] for x in stream if x['text'])


def _tokenizer(folder: pathlib.Path, revision: str) -> tokenizers.Tokenizer:
  with _hub() as api:
    path = api.hf_hub_download(
      TOKENIZER,
      'tokenizer.json',
      revision=revision,
      cache_dir=folder / DOWNLOADS,
    )
  tokenizer = tokenizers.Tokenizer.from_file(path)
  tokenizer.no_padding()
  tokenizer.no_truncation()
  return tokenizer


def _write(folder: pathlib.Path, name: str, record: Record) -> None:
  """Completes one file. The record never counts tokens that are not on disk."""
  path, wanted = folder / name, record.wanted[name]
  done, read = record.tokens.get(name, 0), record.documents.get(name, 0)
  tokenizer = _tokenizer(folder, record.revisions[TOKENIZER])
  end = tokenizer.token_to_id('</s>')
  texts = _texts(folder, name, record.revisions[CORPUS])
  texts = itertools.islice(texts, read, None)
  bar = tqdm.tqdm(None, name, wanted, initial=done, unit='', unit_scale=True)
  with path.open('ab') as file, bar:
    if file.tell() < done * task.DTYPE.itemsize:
      raise _refusal(path, 'a shortened file', f'{done} tokens')
    file.truncate(done * task.DTYPE.itemsize)
    while done < wanted:
      batch = list(itertools.islice(texts, _DOCUMENTS_PER_WRITE))
      if not batch:
        got, expected = f'{done} tokens for {name}', str(wanted)
        raise UserError([Problem(CORPUS, got, expected, 'ask for fewer')])
      encoded = tokenizer.encode_batch_fast(batch, add_special_tokens=False)
      ids = np.concatenate(
        [np.array([*x.ids, end], task.DTYPE) for x in encoded]
      )
      ids = ids[: wanted - done]
      file.write(ids.tobytes())
      file.flush()
      os.fsync(file.fileno())
      done, read = done + len(ids), read + len(batch)
      record.tokens[name], record.documents[name] = done, read
      record.save(folder)
      bar.update(len(ids))


def _sha256(path: pathlib.Path) -> str:
  with path.open('rb') as file:
    return hashlib.file_digest(file, 'sha256').hexdigest()


def complete(folder: pathlib.Path, record: Record) -> None:
  """Writes the missing tokens, and checks those of finished files."""
  folder.mkdir(parents=True, exist_ok=True)
  with (folder / 'lock').open('w') as lock:
    if not disk.lock_if_possible(lock.fileno(), wait=False):
      raise _refusal(folder, 'another command at work', 'only this one')
    for name in record.wanted:
      path = folder / name
      if name not in record.sha256:
        record.save(folder)
        _write(folder, name, record)
        record.sha256[name] = _sha256(path)
        record.save(folder)
      elif not path.exists() or _sha256(path) != record.sha256[name]:
        raise _refusal(path, 'other contents', f'SHA-256 {record.sha256[name]}')
    shutil.rmtree(folder / DOWNLOADS, ignore_errors=True)
