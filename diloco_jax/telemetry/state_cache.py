"""Caches what a reader has computed from a log, so it need not read it again.

A cache is never the only copy of anything. It is ignored if it is missing or
damaged, has another key, or was written by another version of the reader's
code. It is compressed JSON, from which only the listed classes are built.
"""

import base64
import collections
from collections.abc import Callable, Iterable, Sequence
import functools
import gzip
import inspect
import json
import logging
import pathlib
import sys
import types
from typing import Any
import zlib

import numpy as np
import xxhash

from diloco_jax.host import collector
from diloco_jax.host.fs import disk
from diloco_jax.telemetry import jsonl

_INTEGERS = 'integers'  # A set of integers, stored as ranges.
_CONTAINERS: dict[str, Callable[[list[Any]], object]] = {
  'list': list,
  'tuple': tuple,
  'set': set,
  'frozenset': frozenset,
  'dict': lambda x: dict(zip(x[::2], x[1::2], strict=True)),
  'Counter': lambda x: collections.Counter(
    dict(zip(x[::2], x[1::2], strict=True))
  ),
  'deque': lambda x: collections.deque(x[1:], maxlen=x[0]),
  'ndarray': lambda x: (
    np.frombuffer(base64.b64decode(x[0]), '<f8').reshape(x[1:]).copy()
  ),
  _INTEGERS: lambda x: set().union(*map(range, x[::2], x[1::2])),
}


_SCALARS = frozenset((int, float, str, bool, type(None)))


def _is_flat(value: dict[object, object]) -> bool:
  """Returns whether JSON holds a dict as it is, which is much faster."""
  return {str}.issuperset(map(type, value)) and _SCALARS.issuperset(
    map(type, value.values())
  )


def _ranges(integers: set[int]) -> list[int]:
  """Returns the start and the stop of each run of consecutive integers."""
  return sorted(integers ^ {x + 1 for x in integers})


class StateCache:
  """Stores values made of JSON scalars, containers and the modules' classes."""

  def __init__(self, *modules: types.ModuleType) -> None:
    """Takes the modules that define the state and compute it."""
    self._modules: Sequence[types.ModuleType] = (
      *modules,
      sys.modules[__name__],
    )

  @functools.cached_property
  def _classes(self) -> dict[str, type]:
    """Only classes that hold data can be built, and none of their code runs."""
    return {
      f'{module.__name__}.{name}'.partition('.')[2]: cls
      for module in self._modules[:-1]
      for name, cls in vars(module).items()
      if isinstance(cls, type) and cls.__module__ == module.__name__
    }

  @functools.cached_property
  def _names(self) -> dict[type, str]:
    return {cls: name for name, cls in self._classes.items()}

  @functools.cached_property
  def _code(self) -> str:
    files = (pathlib.Path(inspect.getfile(x)) for x in self._modules)
    return xxhash.xxh64_hexdigest(b''.join(x.read_bytes() for x in files))

  def _encode(self, value: object) -> object:
    if value is None or isinstance(value, (int, float, str)):
      return value
    if isinstance(value, np.ndarray):  # Arrays are of float64.
      data = base64.b64encode(value.astype('<f8').tobytes())
      return ['ndarray', data.decode(), *value.shape]
    if type(value) is dict and _is_flat(value):
      return value
    name = self._names.get(type(value), type(value).__name__)
    items: Iterable[object]
    if type(value) in self._names:
      items = value if isinstance(value, tuple) else [vars(value)]
    elif isinstance(value, set) and set(map(type, value)) == {int}:
      name, items = _INTEGERS, _ranges(value)
    elif name not in _CONTAINERS or not isinstance(value, Iterable):
      raise TypeError(f'cannot cache a {name}')
    elif isinstance(value, dict):
      items = [x for pair in value.items() for x in pair]
    elif isinstance(value, collections.deque):
      items = [value.maxlen, *value]
    else:
      items = value
    return [
      name,
      *[x if type(x) in _SCALARS else self._encode(x) for x in items],
    ]

  def _decode(self, plain: list[Any]) -> object:
    name = plain[0]
    items = [self._decode(x) if type(x) is list else x for x in plain[1:]]
    if name in _CONTAINERS:
      return _CONTAINERS[name](items)
    cls = self._classes[name]
    if issubclass(cls, tuple):
      return tuple.__new__(cls, items)
    value: object = object.__new__(cls)
    vars(value).update(*items)
    return value

  # Many new containers would make the garbage collector scan the whole heap.
  @collector.paused()
  def save(self, path: pathlib.Path, key: str, state: jsonl.Row) -> None:
    """Replaces the cache. A failure to write it is only logged."""
    document = {'code': self._code, 'key': key, 'state': self._encode(state)}
    text = json.dumps(document, separators=(',', ':'), check_circular=False)
    try:
      with disk.replacing(path) as file:
        file.write(gzip.compress(text.encode(), compresslevel=1, mtime=0))
    except OSError as error:
      logging.warning('Could not write %s: %s', path, error)

  @collector.paused()
  def load(self, path: pathlib.Path, key: str) -> jsonl.Row | None:
    """Returns the state that was saved with this key, or None."""
    try:
      document = json.loads(gzip.decompress(path.read_bytes()))
      if (document['code'], document['key']) != (self._code, key):
        return None
      state = document['state']
      if isinstance(state, list):
        state = self._decode(state)
    except (OSError, EOFError, zlib.error, ValueError, LookupError, TypeError):
      return None
    return state if isinstance(state, dict) else None
