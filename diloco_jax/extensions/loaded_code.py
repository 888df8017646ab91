"""Identifies the user's code as it is loaded, whatever its files say by now.

A digest covers bytecode, defaults and closures, and the functions, classes and
constants that they refer to. Comments, line numbers and file names do not count, and
an installed library counts only by name. Sweeps of version 0.8 have recorded these
digests, so they must not change. Later sweeps use `read_values`.
"""

from collections.abc import Iterator, Mapping
import dis
import functools
import hashlib
import sys
import types

import numpy as np

from diloco_jax.extensions import blame
from diloco_jax.migrations import modules

_PLAIN = (bool, int, float, complex, str, bytes, range, type(None), np.dtype)
_IGNORED = ('__doc__', '__module__', '__firstlineno__', '__slotnames__')
_OBJECTS_MAX = 100_000  # The code may refer to a whole data set.


def _is_library(module: str | None) -> bool:
  if (module or '').partition('.')[0] in sys.stdlib_module_names:
    return True
  file = getattr(sys.modules.get(module or ''), '__file__', None)
  return module != '__main__' and bool(file) and blame.is_library(str(file))


def _instructions(code: types.CodeType) -> Iterator[tuple[str, object]]:
  for x in dis.get_instructions(code):
    if isinstance(x.argval, types.CodeType):
      yield from _instructions(x.argval)
    elif x.opname != 'NOP':
      yield x.opname, x.argval


def _of_function(function: types.FunctionType) -> Iterator[object]:
  code = function.__code__
  steps = (
    []
    if blame.is_library(code.co_filename) and _is_library(function.__module__)
    else list(_instructions(code))
  )
  yield tuple(steps) or function.__qualname__
  yield function.__defaults__, tuple((function.__kwdefaults__ or {}).items())
  # A variable that the function itself assigns is state, and no constant.
  assigned = {x for op, x in steps if op in ('STORE_GLOBAL', 'STORE_DEREF')}
  for name, cell in zip(
    code.co_freevars, function.__closure__ or (), strict=True
  ):
    if name not in assigned and cell != types.CellType():
      yield cell.cell_contents
  attributes = [str(x) for op, x in steps if op in ('LOAD_ATTR', 'LOAD_METHOD')]
  for op, argument in steps:
    if op == 'LOAD_GLOBAL' and argument not in assigned:
      value = function.__globals__.get(str(argument))
      yield value
      if isinstance(value, types.ModuleType) and not _is_library(
        value.__name__
      ):
        yield from (vars(value).get(x) for x in attributes)


def _parts(value: object, with_mutable: bool) -> Iterator[object]:
  """Yields the values that make up an object."""
  kind = type(value)
  if isinstance(value, types.FunctionType):
    yield from _of_function(value)
  elif isinstance(value, types.MethodType):
    yield value.__func__, value.__self__
  elif isinstance(value, functools.partial):
    yield value.func, value.args, tuple(value.keywords.items())
  elif isinstance(value, type) and not _is_library(value.__module__):
    yield value.__bases__
    yield from (x for x in vars(value).items() if x[0] not in _IGNORED)
  elif isinstance(value, (type, types.ModuleType, types.BuiltinFunctionType)):
    yield modules.name_in_0_8(value.__name__)
  elif isinstance(value, property):
    yield value.fget
  elif isinstance(value, frozenset):
    yield from sorted(repr(x) for x in value if isinstance(x, _PLAIN))
  elif isinstance(value, tuple) or (with_mutable and isinstance(value, list)):
    yield from value
  elif with_mutable and isinstance(value, Mapping):
    yield from value.items()
  elif hasattr(kind, '__array__') and hasattr(kind, 'shape'):
    if with_mutable or isinstance(value, np.generic):
      yield np.asarray(value).flat[:_OBJECTS_MAX].tobytes()
  elif not _is_library(kind.__module__):
    yield kind
    yield getattr(value, '__dict__', None)
  else:
    yield getattr(value, '__wrapped__', None)  # As from `jax.jit`.


def digest(root: object, *, with_mutable: bool = True) -> str:
  """Returns a digest that another process finds too, if it has the same code.

  Args:
    root: A function, a class or another object.
    with_mutable: Whether lists, dicts, arrays and attributes count. Code that runs
      outside a JAX program may collect its results in them.
  """
  result = hashlib.sha256()
  seen: dict[int, object] = {}  # The values keep their ids from being reused.
  pending = [root]
  while pending and len(seen) < _OBJECTS_MAX:
    value = pending.pop()
    if isinstance(value, _PLAIN):
      result.update(f'{value!r},'.encode())
    elif isinstance(value, tuple) or id(value) not in seen:
      seen[id(value)] = value
      try:
        pending.extend(_parts(value, with_mutable))
      except Exception:  # The attributes of a user's object may raise anything.
        result.update(type(value).__name__.encode())
  return result.hexdigest()
