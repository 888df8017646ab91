"""The default corpus, as two arrays of tokens.

It consists of the Python standard library's source files, which are real text on every
machine, and the same for one Python release. Held-out files are chosen by a hash of
their names, so that the split does not move when files are added.
"""

import functools
import hashlib
import os
import pathlib
import sysconfig
from typing import NamedTuple

from absl import logging
import numpy as np

from diloco_jax.data.text import tokenizer as tokenizer_lib
from diloco_jax.data.text import tokens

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


class Corpus(NamedTuple):
  """Text in two parts, one document after the other."""

  train: np.ndarray  # [tokens]; of bytes uint8
  test: np.ndarray  # likewise
  sha256: str  # hex, of the bytes of train and then test
  documents: int


def is_held_out(name: str) -> bool:
  """Whether the file or document of this name is for evaluation only."""
  digest = hashlib.sha256(name.encode()).digest()
  return int.from_bytes(digest[:4]) % 100 < HELD_OUT_PERCENT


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
    lambda: _cut(*(tokens.encoded(part, known) for part in parts)),
  )


def of_documents(
  documents: list[tuple[str, bytes]], tokenizer: str, name: str
) -> Corpus:
  """Splits and tokenizes named documents. Without a tokenizer, tokens are bytes."""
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
    name, loaded.documents, loaded.train.size,
    'tokens' if tokenizer else 'bytes', loaded.test.size, loaded.sha256,
  )  # fmt: skip
  return loaded


@functools.lru_cache(maxsize=4)
def default(tokenizer: str = '') -> Corpus:
  """Returns the standard library's source, given a value of `data.tokenizer`."""
  return of_documents(_standard_library(), tokenizer, 'of the standard library')
