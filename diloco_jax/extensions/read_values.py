"""Identifies the user's loaded code, and each variable that it reads.

A variable is a global, a closure, a default or an attribute. It is followed through
constant keys and attributes, so code that reads `ARGS.shift` does not depend on
`ARGS.grid`. Each has a digest of its own, so that the caller can name an edited one
and ignore those in which the code keeps its state.

The statement that assigns a variable stands in for a value that cannot be compared:
one that comes from the clock, or an object of a library. Such a variable is exempt,
and has a second digest with which the caller can report that its value has changed.
"""

import argparse
import collections
from collections.abc import (
  Callable,
  Collection,
  Iterable,
  Iterator,
  Mapping,
  Sequence,
)
import datetime
import dis
import enum
import functools
import hashlib
import inspect
import itertools
import pathlib
import sys
import types
from typing import NamedTuple

from ml_collections import ConfigDict
import numpy as np

from diloco_jax.extensions import assignments
from diloco_jax.extensions import blame
from diloco_jax.pytrees import PyTree

_Step = tuple[str, object]  # An instruction and its argument.
_Place = tuple[Mapping[str, object], str]  # A name for `assignments.Index`.

_PLAIN = (
  bool, int, float, complex, str, bytes, range, slice, type(None), enum.Enum,
  np.dtype, np.generic,
)  # fmt: skip
_NAMESPACES = (argparse.Namespace, types.SimpleNamespace)
# The objects of these libraries cannot change, or cannot affect a result.
_STATELESS = (
  'datetime', 'dis', 'jax', 'jaxlib', 'logging', 'pathlib', 're', 'typing',
  '__future__',
)  # fmt: skip
_ATTRIBUTE_OPS = ('LOAD_ATTR', 'LOAD_METHOD', 'LOAD_SUPER_ATTR', 'IMPORT_FROM')
_OBJECTS_MAX = 100_000  # A variable may hold a whole data set.
_OPAQUE = object()  # Marks a value whose content is unknown.

_is_library_file = functools.cache(blame.is_library)


class _Variable(NamedTuple):
  name: str
  value: object
  places: tuple[_Place, ...] = ()  # Where it and its containers are assigned.


def _is_own(module: str | None) -> bool:
  if (module or '').partition('.')[0] in sys.stdlib_module_names:
    return False
  file = getattr(sys.modules.get(module or ''), '__file__', None)
  return module == '__main__' or not file or not _is_library_file(str(file))


def _is_own_module(value: object) -> bool:
  return isinstance(value, types.ModuleType) and _is_own(value.__name__)


def _namespace(kind: type) -> Mapping[str, object]:
  return getattr(sys.modules.get(kind.__module__), '__dict__', {})


def _instructions(code: types.CodeType) -> Iterator[_Step]:
  for x in dis.get_instructions(code):
    if isinstance(x.argval, types.CodeType):
      yield from _instructions(x.argval)
    elif x.opname not in ('NOP', 'EXTENDED_ARG'):
      yield x.opname, x.argval


def _attribute(value: object, name: str, default: object) -> object:
  """Like `getattr`, without `__getattr__`, which may return or raise anything."""
  try:
    return object.__getattribute__(value, name)
  except AttributeError:
    return default


def _attributes(value: object, get: Callable[..., PyTree]) -> dict[str, object]:
  """Returns an object's own attributes, without running a property."""
  slots = (
    name
    for kind in type(value).__mro__
    for name, x in vars(kind).items()
    if inspect.ismemberdescriptor(x) and not name.startswith('__')
  )
  names = [*get(value, '_fields', ()), *slots]
  found = {name: get(value, name, None) for name in names}
  return found | dict(get(value, '__dict__', {}))


def _fields(value: object, as_in_0_9: bool) -> dict[str, object]:
  """Returns the attributes, and the items of a dictionary that offers them as such."""
  if as_in_0_9:
    return _attributes(value, getattr)
  found, kind = _attributes(value, _attribute), type(value)
  if isinstance(value, dict) and hasattr(kind, '__getattr__'):
    items = ((k, x) for k, x in dict.items(value) if isinstance(k, str))
    return {k: x for k, x in items if not hasattr(kind, k)} | found
  return found


def _global(namespace: Mapping[str, object], name: str) -> _Variable:
  return _Variable(name, namespace.get(name), ((namespace, name),))


def _exporters(
  namespace: Mapping[str, object], name: str
) -> Iterator[Mapping[str, object]]:
  """Yields the user's modules from which a global value may have been imported."""
  value = namespace.get(name)
  if value is None or callable(value) or isinstance(value, types.ModuleType):
    return
  for module in list(sys.modules.values()):
    if type(module) is types.ModuleType and vars(module).get(name) is value:
      if _is_own_module(module):
        yield vars(module)


def _narrowed(
  variable: _Variable, steps: Sequence[_Step], as_in_0_9: bool
) -> _Variable:
  """Follows the attributes and constant keys that the next instructions read."""
  name, value, places = variable
  namespace, kind = places[-1][0], type(value)
  match steps:
    case [('LOAD_CONST', str() | int() as key), ('BINARY_SUBSCR', _), *rest]:
      if not isinstance(value, (dict, ConfigDict)):
        return variable
      found, suffix = value.get(key), f'[{key!r}]'
    case [('LOAD_ATTR' | 'LOAD_METHOD', str(key)), *rest]:
      if _is_own_module(value):
        return _narrowed(_global(vars(value), key), rest, as_in_0_9)
      fields: Mapping[str, object] = {}
      if isinstance(value, ConfigDict):
        fields = dict(value.items())
      elif isinstance(value, type):
        fields = vars(value) if _is_own(value.__module__) else {}
      elif isinstance(value, _NAMESPACES) or _is_own(kind.__module__):
        fields = _fields(value, as_in_0_9)
      if key not in fields or isinstance(fields[key], classmethod):
        return variable
      found, suffix = fields[key], f'.{key}'
    case _:
      return variable
  places += ((namespace, suffix),)
  return _narrowed(_Variable(name + suffix, found, places), rest, as_in_0_9)


class _Walk:
  """Collects the digests of the variables that some code can reach.

  The members of classes, modules and the owner wait in `_unread` until some code
  has used their name, which is then in `_read`.
  """

  def __init__(
    self, owner: object, exempt: dict[str, str] | None, as_in_0_9: bool
  ):
    self._owner = owner
    self._exempt = {} if exempt is None else exempt
    self._as_in_0_9 = as_in_0_9
    self._left_out: list[str] = []  # The values that the current digest omits.
    self._pending: collections.deque[_Variable] = collections.deque()
    self._unread: list[tuple[str, _Variable]] = []
    self._read: set[object] = set()
    self._visited: dict[int, object] = {}  # The values keep their ids in use.
    self._indices: dict[int, assignments.Index] = {}
    self.has_hidden_state = (
      False  # Some value could change without being noticed.
    )
    self.long_arrays: list[
      np.ndarray
    ] = []  # The digests cover only their start.

  def digests(
    self, root: _Variable, members: Iterable[str] = ()
  ) -> dict[str, str]:
    self._pending.append(root)
    self._read.update(members)
    if self._owner is not None:
      self._offer_owner()
    found: dict[str, dict[str, None]] = collections.defaultdict(dict)
    done: dict[tuple[str, int], object] = {}
    while self._pending:
      variable = self._pending.popleft()
      if (variable.name, id(variable.value)) not in done:
        done[variable.name, id(variable.value)] = variable.value
        found[variable.name][self._digest(variable)] = None
      if not self._pending:
        self._pending.extend(x for k, x in self._unread if k in self._read)
        self._unread = [x for x in self._unread if x[0] not in self._read]
    return {name: _hashed(*x) for name, x in found.items()}

  def _offer_owner(self) -> None:
    owner = self._owner
    kinds = (owner if isinstance(owner, type) else type(owner)).__mro__
    own = [x for x in kinds if _is_own(x.__module__)]
    for kind in own:
      self._offer(kind.__name__, vars(kind), [kind])
    if not isinstance(owner, type):
      self._offer('self', _fields(owner, self._as_in_0_9), own)

  def _offer(
    self, prefix: str, members: Mapping[str, object], kinds: Sequence[type]
  ) -> None:
    for name, value in members.items():
      places = tuple((_namespace(x), f'.{name}') for x in kinds)
      self._unread.append((name, _Variable(f'{prefix}.{name}', value, places)))

  def _index(self, namespace: Mapping[str, object]) -> assignments.Index:
    if id(namespace) not in self._indices:
      self._indices[id(namespace)] = assignments.Index(namespace)
    return self._indices[id(namespace)]

  def _assigned(self, places: Iterable[_Place]) -> tuple[str, bool]:
    """Returns the text that assigns a variable, and whether its value varies."""
    found = []
    for namespace, name in places:
      found.append(self._index(namespace).find(name))
      if not found[-1].text:
        found += [
          self._index(x).find(name) for x in _exporters(namespace, name)
        ]
    texts = sorted({x.text for x in found} - {''})
    return ';'.join(texts), any(x.varies for x in found)

  def _digest(self, variable: _Variable) -> str:
    text, varies = self._assigned(variable.places)
    result = hashlib.sha256()
    seen: dict[int, tuple[str, object]] = {}
    pending, is_opaque = [variable.value], False
    self._left_out = []
    for _ in range(_OBJECTS_MAX):
      if not pending:
        break
      value = pending.pop()
      if value is _OPAQUE:
        is_opaque = True
      elif isinstance(value, _PLAIN):
        result.update(f'{value!r},'.encode())
      elif id(value) in seen and not isinstance(value, (tuple, frozenset)):
        result.update(f'#{seen[id(value)][0]},'.encode())
      else:
        seen.setdefault(id(value), (result.hexdigest(), value))
        try:
          parts = list(itertools.islice(self._parts(value), _OBJECTS_MAX))
        except Exception:  # The attributes of an object may raise anything.
          parts = [_OPAQUE]
        pending.extend(reversed(parts))
    self.has_hidden_state |= bool(pending)
    if varies or self._left_out:
      self._exempt[variable.name] = _hashed(result.hexdigest(), *self._left_out)
    if varies:
      return _hashed(text)
    return _hashed(result.hexdigest(), text if is_opaque else '')

  def _parts(self, value: object) -> Iterator[object]:
    """Yields the values that make up an object."""
    kind = type(value)
    if value is self._owner:
      return
    if isinstance(value, (types.FunctionType, type, types.ModuleType)):
      yield from self._of_definition(value)
    elif isinstance(value, types.MethodType):
      yield value.__func__, value.__self__
    elif isinstance(value, functools.partial):
      yield value.func, value.args, value.keywords
    elif isinstance(value, (property, functools.cached_property)):
      yield value.fget if isinstance(value, property) else value.func
    elif isinstance(value, (set, frozenset)):
      yield from sorted(repr(x) for x in value if _is_constant(x))
    elif isinstance(value, (tuple, list, collections.deque)):
      yield len(value)
      yield kind if _is_own(kind.__module__) else None
      yield from value
    elif isinstance(value, (dict, types.MappingProxyType, ConfigDict)):
      yield len(value)
      yield from value.items()
    elif isinstance(value, np.ndarray) or hasattr(kind, 'addressable_shards'):
      array = np.asarray(value)
      first = array.flat[:_OBJECTS_MAX]
      self.long_arrays += [array] * (array.size > first.size)
      yield array.shape, array.dtype
      yield (
        first.tolist() if array.dtype == object else _of_bytes(first.tobytes())
      )
    elif isinstance(value, _NAMESPACES) or _is_own(kind.__module__):
      yield kind
      for name, field in _fields(value, self._as_in_0_9).items():
        text, varies = self._assigned([(_namespace(kind), f'.{name}')])
        if varies and _is_constant(field):
          self._left_out.append(repr(field))
        yield name, text if varies else field
    elif hasattr(value, '__wrapped__'):  # As from `jax.jit` and `staticmethod`.
      self.has_hidden_state |= hasattr(value, 'cache_info')
      yield value.__wrapped__
    else:
      if isinstance(value, (pathlib.PurePath, datetime.date)):
        self._left_out.append(str(value))
      self.has_hidden_state |= not _is_stateless(value)
      yield _OPAQUE
      yield value.__name__ if inspect.isroutine(value) else kind.__name__

  def _of_definition(
    self, value: types.FunctionType | type | types.ModuleType
  ) -> Iterator[object]:
    is_new = id(value) not in self._visited
    self._visited[id(value)] = value
    if isinstance(value, types.ModuleType):
      if is_new and _is_own_module(value):
        members = vars(value)
        self._unread += [
          (k, _Variable(k, x, ((members, k),))) for k, x in members.items()
        ]
    elif isinstance(value, type):
      yield value.__name__
      if is_new and _is_own(value.__module__):
        self._visit_class(value)
    elif _is_own(value.__module__) or not _is_library_file(
      value.__code__.co_filename
    ):
      steps = tuple(_instructions(value.__code__))
      yield steps
      if is_new:
        self._visit_function(value, steps)
    else:
      yield value.__name__, value.__defaults__, value.__kwdefaults__
      yield from _closure(value).values()

  def _visit_class(self, kind: type) -> None:
    members = vars(kind)
    methods = sorted(k for k, x in members.items() if inspect.isroutine(x))
    self._read.update(methods)  # A library may call any of them.
    self._offer(kind.__name__, members, [kind])
    layout = kind.__bases__, methods
    self._pending.append(_Variable(f'class {kind.__name__}', layout))

  def _visit_function(
    self, function: types.FunctionType, steps: Sequence[_Step]
  ) -> None:
    name, namespace = function.__qualname__, function.__globals__
    defaults = function.__defaults__, function.__kwdefaults__
    # Its code has an entry of its own, even if the variable that holds it is state.
    self._pending.append(_Variable(f'def {name}', steps))
    self._pending.append(_Variable(f'a default of {name}', defaults))
    closure = _closure(function)
    for k, (op, argument) in enumerate(steps):
      if not isinstance(argument, str):
        continue
      later = steps[k + 1 : k + 16]
      if op in _ATTRIBUTE_OPS or op == 'LOAD_CONST':  # As for `getattr`.
        self._read.add(argument)
      elif op == 'IMPORT_NAME':
        self._pending.append(_Variable(argument, sys.modules.get(argument)))
      elif op in ('LOAD_GLOBAL', 'LOAD_NAME') and argument in namespace:
        self._follow(_global(namespace, argument), later)
      elif op == 'LOAD_DEREF' and argument in closure:
        place = namespace, f'local {argument}'
        variable = _Variable(argument, closure[argument], (place,))
        self._follow(variable, later)

  def _follow(self, variable: _Variable, steps: Sequence[_Step]) -> None:
    try:
      variable = _narrowed(variable, steps, self._as_in_0_9)
    except Exception:  # This must not hide the function's other variables.
      if self._as_in_0_9:
        raise
    self._pending.append(variable)


def _is_stateless(value: object) -> bool:
  if inspect.isroutine(value):  # It may be the method of a generator.
    owner = getattr(value, '__self__', None)
    return isinstance(owner, (types.ModuleType, type, type(None)))
  library = type(value).__module__.partition('.')[0]
  return isinstance(value, np.ufunc) or library in _STATELESS


def _is_constant(value: object) -> bool:
  if isinstance(value, tuple):
    return all(map(_is_constant, value))
  return isinstance(value, _PLAIN)


def _closure(function: types.FunctionType) -> dict[str, object]:
  cells = zip(
    function.__code__.co_freevars, function.__closure__ or (), strict=True
  )
  empty = types.CellType()
  return {k: x.cell_contents for k, x in cells if x != empty}


def _hashed(*parts: str | bytes) -> str:
  return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


# Every run of a sweep reads the same arrays, and their `repr` is slow.
_of_bytes = functools.lru_cache(maxsize=32)(_hashed)


def of(
  name: str,
  root: object,
  *,
  exempt: dict[str, str] | None = None,
  as_in_0_9: bool = False,
) -> dict[str, str]:
  """Returns a digest of a function or an object, and of each variable that it reads.

  Another process finds the same digests if it has the same code and values.

  Args:
    name: The key of the object's own digest.
    root: The function, class or other object.
    exempt: Receives a digest of the value of each exempt variable.
    as_in_0_9: Whether to give the digests of version 0.9, which skipped the rest of
      a function if it could not inspect one of its variables.
  """
  return _Walk(None, exempt, as_in_0_9).digests(_Variable(name, root))


def snapshot(root: object) -> object:
  """Returns a value that equals a later one only if no variable has changed.

  That is never certain if the code reads an object of a library, such as an iterator,
  a random generator or a cached function.
  """
  exempt: dict[str, str] = {}
  walk = _Walk(None, exempt, as_in_0_9=False)
  digests = walk.digests(_Variable('', root))
  if walk.has_hidden_state or any(x.dtype == object for x in walk.long_arrays):
    return object()
  writable = (x for x in walk.long_arrays if x.flags.writeable)
  return digests, exempt, [_of_bytes(x.tobytes()) for x in writable]


def of_members(
  owner: object,
  members: Collection[str],
  *,
  exempt: dict[str, str] | None = None,
  as_in_0_9: bool = False,
) -> dict[str, str]:
  """Returns the same for some members of an object, and the others that they use."""
  present = [x for x in members if hasattr(owner, x) and x[0] != '_']
  walk = _Walk(owner, exempt, as_in_0_9)
  return walk.digests(_Variable('its members', present), members)
