"""Reads `data.path` as version 0.1.0 did, which loads the whole corpus into memory.

The held-out split and the sample order of its runs depend on these exact results.
"""

from collections.abc import Callable
import functools
import json
import pathlib
from typing import Any

from diloco_jax.data import sources
from diloco_jax.data.text import corpus
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

PROBLEMS_MAX = 20  # They are reported together.
ARRAY_RECORD = ('.array_record', '.arrayrecord')
LIBRARIES = {'hf': sources.hugging_face, 'tfds': sources.tfds}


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
    hidden = any(
      x.startswith('.') or x == '__pycache__' for x in relative.parts
    )
    if path.is_file() and not hidden:
      found.append((relative.as_posix(), path))
  return sorted(found)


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


@functools.lru_cache(maxsize=4)
def load(path: str, tokenizer: str = '') -> corpus.Corpus:
  """Returns the corpus at a path. Raises UserError if a file is not UTF-8 text."""
  return corpus.of_documents(_user_documents(path), tokenizer, path)
