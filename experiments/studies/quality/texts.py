"""Writes texts of several kinds from Python and its installed packages.

Their versions must be those of constraints.txt to reproduce a result exactly.
"""

import functools
import importlib.metadata
import pathlib
from pydoc_data import topics
import random
import zlib

import matplotlib
import numpy as np

ROW = 32  # Bytes.
HELD_OUT = 512  # Rows.
PACKAGES = 'jax flax optax matplotlib scipy rich ml_collections psutil xxhash'
# The checkpoint's text, and then the kinds A, B and C.
TUNING = ('code', 'descriptions', 'fonts', 'headers')
TABLE = ('descriptions', 'manual', 'stubs', 'styles')


def _files(folder: str | pathlib.Path, pattern: str) -> str:
  paths = sorted(pathlib.Path(folder).glob(pattern))
  return ''.join(x.read_text('latin-1') for x in paths)


@functools.cache
def _rows(kind: str) -> list[str]:
  packages = map(importlib.metadata.distribution, PACKAGES.split())
  text = {
    'code': lambda: _files(pathlib.Path(random.__file__).parent, 'a*.py'),
    'descriptions': lambda: ''.join(x.read_text('METADATA') for x in packages),
    'fonts': lambda: _files(matplotlib.get_data_path(), '**/*.afm'),
    'headers': lambda: _files(np.get_include(), '**/*.h'),
    'manual': lambda: ''.join(topics.topics.values()),
    'stubs': lambda: _files(pathlib.Path(np.__file__).parent, 'lib/*.pyi'),
    'styles': lambda: _files(matplotlib.get_data_path(), '**/*.mplstyle'),
  }[kind]()
  text = ' '.join(text.split()).encode('ascii', 'ignore').decode()
  rows = [text[k : k + ROW] for k in range(0, len(text) - ROW, ROW)]
  random.Random(0).shuffle(rows)
  return rows


def write(folder: pathlib.Path, *parts: tuple[str, int, int]) -> str:
  """Returns a file with some ranges of rows, each of one kind."""
  text = ''
  for kind, begin, end in parts:
    assert end <= len(_rows(kind)), kind
    text += ''.join(_rows(kind)[begin:end])
  path = folder / f'{zlib.crc32(text.encode())}.txt'
  if not path.exists():
    path.write_text(text + '.', 'ascii')
  return str(path)
