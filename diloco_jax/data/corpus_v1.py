"""Reader version 1, which loads a whole corpus into memory.

The default corpus and runs with `data.reader=1` depend on its exact results.

By default the Python standard library's own source files: real text on every
machine that runs this, the same for one Python release. Held-out files are
chosen by a hash of their names, so that the split does not move when files
are added.
"""

from collections.abc import Callable
import functools
import hashlib
import json
import os
import pathlib
import sysconfig
from typing import Any, NamedTuple

from absl import logging
import numpy as np

from diloco_jax.data import sources
from diloco_jax.data import tokenizer as tokenizer_lib
from diloco_jax.data import tokens
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

TRAIN = 'train'
TEST = 'test'
HELD_OUT_PERCENT = 4
_COMPILED = '__pycache__'  # what Python compiles, beside its source
# Folders of the standard library that are not its own source.
_SKIPPED = (
  _COMPILED, 'dist-packages', 'idle_test', 'site-packages', 'test', 'tests',
)  # fmt: skip
# Written when a Python is built, so they differ between machines.
_GENERATED = ('_sysconfigdata', 'config-')
PROBLEMS_MAX = 20  # told at once
ARRAY_RECORD = ('.array_record', '.arrayrecord')
LIBRARIES = {'hf': sources.hugging_face, 'tfds': sources.tfds}


class Corpus(NamedTuple):
  """Text in two parts, one document after the other."""

  train: np.ndarray  # [tokens]; of bytes uint8
  test: np.ndarray  # likewise
  sha256: str  # hex, of the bytes of train and then test
  documents: int

  def split(self, name: str) -> np.ndarray:
    return {TRAIN: self.train, TEST: self.test}[name]


def is_held_out(name: str) -> bool:
  """Whether the file or document of this name is for evaluation only."""
  digest = hashlib.sha256(name.encode()).digest()
  return int.from_bytes(digest[:4]) % 100 < HELD_OUT_PERCENT


def _problem(path: pathlib.Path, got: str, expected: str) -> Problem:
  return Problem(
    f'data.path={path}',
    got,
    expected,
    'a text file, JSONL with a field "text", an ArrayRecord file of texts, a '
    'folder of them, hf:NAME or tfds:NAME',
  )


class _Reader:
  """Documents as (name, text), and what is wrong with the others."""

  def __init__(self) -> None:
    self.documents: list[tuple[str, bytes]] = []
    self.problems: list[Problem] = []

  def read(self, path: pathlib.Path, name: str) -> None:
    """One file: a document, or in JSONL one on each line."""
    if path.suffix in ARRAY_RECORD:
      self._read_records(path, name)
      return
    try:
      data = path.read_bytes()
    except OSError as e:
      self._wrong(path, e.strerror or str(e), 'a readable file')
      return
    text = self._text(path, data, '')
    if text is None:
      return
    if path.suffix != '.jsonl':
      self.documents.append((name, data))
      return
    # Not splitlines: a JSON string may hold U+2028 and others as they are.
    for number, line in enumerate(text.split('\n'), start=1):
      if line.strip():
        self._read_line(path, number, line, name)

  def _text(self, path: pathlib.Path, data: bytes, part: str) -> str | None:
    try:
      return data.decode('utf-8')
    except UnicodeDecodeError as e:
      got = f'{part}byte {e.start} is not UTF-8'
      self._wrong(path, got, 'text in UTF-8')
      return None

  def _read_records(self, path: pathlib.Path, name: str) -> None:
    try:
      source = sources.array_record(path)
      records = [source[k] for k in range(len(source))]
    except Exception as e:  # the library raises bare exceptions
      self._wrong(path, str(e).splitlines()[0], 'an ArrayRecord file')
      return
    for number, data in enumerate(records):
      if self._text(path, data, f'record {number}: ') is not None:
        self.documents.append((f'{name}:{number}', data))

  def _read_line(
    self, path: pathlib.Path, number: int, line: str, name: str
  ) -> None:
    try:
      text = json.loads(line)['text']
    except (ValueError, KeyError, TypeError) as e:
      self._wrong(
        path, f'line {number}: {e!r}', 'a JSON object with a field "text"'
      )
      return
    if not isinstance(text, str):
      self._wrong(path, f'line {number}: text is not a string', 'a string')
      return
    try:
      self.documents.append((f'{name}:{number}', text.encode()))
    except UnicodeEncodeError:
      got = f'line {number}: half of a surrogate pair'
      self._wrong(path, got, 'characters that UTF-8 has')

  def _wrong(self, path: pathlib.Path, got: str, expected: str) -> None:
    self.problems.append(_problem(path, got, expected))


def _files(root: pathlib.Path) -> list[tuple[str, pathlib.Path]]:
  """(name, path) of every file below a folder that is not hidden, sorted."""
  found = []
  for path in root.rglob('*'):
    relative = path.relative_to(root)
    hidden = any(x.startswith('.') or x == _COMPILED for x in relative.parts)
    if path.is_file() and not hidden:
      found.append((relative.as_posix(), path))
  return sorted(found)


def _standard_library() -> list[tuple[str, bytes]]:
  root = pathlib.Path(sysconfig.get_paths()['stdlib'])
  found = []
  # Folders are left out before they are walked: site-packages may be large.
  for folder, folders, files in os.walk(root):
    folders[:] = [
      x for x in folders if x not in _SKIPPED and not x.startswith(_GENERATED)
    ]
    for file in files:
      if file.endswith('.py') and not file.startswith(_GENERATED):
        path = pathlib.Path(folder, file)
        found.append((path.relative_to(root).as_posix(), path))
  return [(name, path.read_bytes()) for name, path in sorted(found)]


def _library_documents(
  path: str, source: Callable[..., Any]
) -> list[tuple[str, bytes]]:
  """The field `text` of each sample of KIND:NAME or KIND:NAME:CONFIG."""
  found = source(*path.split(':')[1:3])  # name, and configuration
  documents = []
  for k in range(len(found)):
    text = found[k].get('text')
    if not isinstance(text, (str, bytes)):
      got = f'sample {k} has {", ".join(found[k])}'
      problem = Problem(f'data.path={path}', got, 'a field "text"', '')
      raise UserError([problem])
    data = text if isinstance(text, bytes) else text.encode()
    documents.append((f'{path}:{k}', data))
  return documents


def _user_documents(given: str) -> list[tuple[str, bytes]]:
  kind, colon, _ = given.partition(':')
  if colon and kind in LIBRARIES:
    return _library_documents(given, LIBRARIES[kind])
  path = pathlib.Path(given).expanduser()
  if not path.exists():
    raise UserError(
      [_problem(path, 'no such file or folder', 'an existing path')]
    )
  reader = _Reader()
  for name, file in _files(path) if path.is_dir() else [(path.name, path)]:
    reader.read(file, name)
    if len(reader.problems) >= PROBLEMS_MAX:
      break
  if reader.problems:
    raise UserError(reader.problems[:PROBLEMS_MAX])
  if not any(data for _, data in reader.documents):
    raise UserError([_problem(path, 'no text in it', 'some text')])
  return reader.documents


def _split(
  documents: list[tuple[str, bytes]],
) -> tuple[list[bytes], list[bytes]]:
  """Documents to train on, and held-out ones."""
  parts: dict[str, list[bytes]] = {TRAIN: [], TEST: []}
  for name, data in documents:
    parts[TEST if is_held_out(name) else TRAIN].append(data)
  return parts[TRAIN], parts[TEST]


def _cut(train: np.ndarray, test: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
  """Of one document, or few, the tail is held out instead."""
  if train.size and test.size:
    return train, test
  text = train if train.size else test
  cut = len(text) * (100 - HELD_OUT_PERCENT) // 100
  return text[:cut], text[cut:]


def _tokenized(
  parts: tuple[list[bytes], list[bytes]], path: str, sha256: str
) -> list[np.ndarray]:
  known = tokenizer_lib.load(path)
  sizes = [[len(x) for x in part] for part in parts]
  made_of = f'{sha256} {sizes} {tokenizer_lib.digest(path)}'
  return tokens.kept(
    hashlib.sha256(made_of.encode()).hexdigest(),
    (TRAIN, TEST),
    lambda: _cut(*(tokens.encoded(part, known) for part in parts)),
  )


@functools.lru_cache(maxsize=4)
def load(path: str = '', tokenizer: str = '') -> Corpus:
  """The corpus at a path, or the standard library's source.

  Args:
    path: see `samples.DataOptions`; '': the default.
    tokenizer: see `tokenizer.load`; '': tokens are bytes.

  Raises:
    UserError: missing, empty, or not UTF-8 text; every such file at once, up
      to PROBLEMS_MAX.
  """
  documents = _user_documents(path) if path else _standard_library()
  parts = _split(documents)
  train, test = (np.frombuffer(b''.join(part), np.uint8) for part in parts)
  digest = hashlib.sha256(train)
  digest.update(test)
  if not tokenizer_lib.is_bytes(tokenizer):
    train, test = _tokenized(parts, tokenizer, digest.hexdigest())
  else:
    train, test = _cut(train, test)
  loaded = Corpus(train, test, digest.hexdigest(), len(documents))
  logging.info(
    'corpus %s: %d documents, %d %s to train on, %d held out, sha256 %s',
    path or 'of the standard library', loaded.documents, loaded.train.size,
    'tokens' if tokenizer else 'bytes', loaded.test.size, loaded.sha256,
  )  # fmt: skip
  return loaded
