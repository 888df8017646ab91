"""Imports the callables that this process trusts, and checks their signature."""

from collections.abc import Callable, Iterable
import difflib
import filecmp
import functools
import importlib
import importlib.machinery
import pathlib
import re
import sys
import types
from typing import Any

from diloco_jax import signatures
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.extensions import blame
from diloco_jax.host.extensions.points import PARAMETERS

# What the user's callable returns is known only to the caller of `load`.
Extension = Callable[..., Any]

_OBJECT = '__object__:'  # The prefix of the values that `register` returns.

_trusted: set[str] = set()
_objects: dict[tuple[str, str], object] = {}
_folders: list[pathlib.Path] = []  # The newest is last.
_appended: set[str] = set()  # The entries that were added to sys.path.


def trust(*values: str) -> None:
  """Allows `load` to import these paths, which the user has named."""
  _trusted.update(values)


def is_trusted(value: str) -> bool:
  """Returns whether a path was passed to `trust`."""
  return value in _trusted


def add_folder(folder: pathlib.Path) -> None:
  """Makes the modules in a folder importable.

  Installed modules take precedence, so a file that happens to lie beside a
  config cannot replace a library. Folders that were added earlier do not.
  """
  folder = folder.resolve()
  if str(folder) not in sys.path:
    earlier = [sys.path.index(x) for x in _appended if x in sys.path]
    sys.path.insert(min(earlier, default=len(sys.path)), str(folder))
    _appended.add(str(folder))
  if folder in _folders:
    _folders.remove(folder)
  _folders.append(folder)
  importlib.invalidate_caches()


def location(module: str) -> pathlib.Path | None:
  """Returns the file or folder of an imported module's top-level package.

  The result is None unless the module is the user's own and not installed.
  """
  top = sys.modules.get(module.partition('.')[0])
  spec = getattr(top, '__spec__', None)
  if spec is None:
    return None
  file = spec.origin if spec.has_location else None
  found = next(iter(spec.submodule_search_locations or ()), file)
  if found is None or blame.is_library(found):
    return None
  return pathlib.Path(found).absolute()


def search_folders(values: Iterable[str]) -> list[pathlib.Path]:
  """Returns the folders that another process needs for these loaded paths."""
  found = [location(value.partition(':')[0]) for value in values]
  folders = [*_folders[-1:], *(x.parent.resolve() for x in found if x)]
  return list(dict.fromkeys(folders))


def own_modules(values: Iterable[str]) -> list[pathlib.Path]:
  """Returns the files and packages that were imported from `search_folders`."""
  folders = search_folders(values)
  found = {name: location(name) for name in list(sys.modules)}
  return sorted(
    path
    for name, path in found.items()
    if path and path.stem == name and path.parent.resolve() in folders
  )


def register(setting: str, obj: object, name: str = '') -> str:
  """Returns a value of `setting` for which `load` returns `obj`.

  The value depends only on the object's name, so a later process that registers
  the same function can resume the run. Other processes cannot load it.

  Args:
    setting: The dotted path of the setting.
    obj: The callable.
    name: Identifies the object. The default is its name, or that of its class.
  """
  named = obj
  while isinstance(named, functools.partial):
    named = named.func
  name = name or getattr(named, '__name__', type(named).__name__)
  value = _OBJECT + re.sub(r'\W|^(?=\d)', '_', name)
  _objects[setting, value] = obj
  return value


def is_registered(value: str) -> bool:
  """Returns whether a value came from `register`, in any process."""
  return value.startswith(_OBJECT)


def load(setting: str, value: str) -> Extension:
  """Returns the callable that a setting names.

  Args:
    setting: A key of `PARAMETERS`, which lists the arguments that it will be given.
    value: `module:attribute`, or a result of `register`.

  Raises:
    UserError: The value is not trusted, cannot be imported, or is not a
      callable that accepts the arguments.
  """
  found, parameters = _find(setting, value), PARAMETERS[setting]
  expected = f'a function of ({", ".join(parameters)})'
  if not callable(found):
    got = f'an object of type {type(found).__name__}'
    raise _error(setting, value, got, expected)
  try:
    signature = signatures.of(found)
  except (TypeError, ValueError):  # Some built-in callables have none.
    return found
  try:
    signature.bind(*parameters)
  except TypeError as e:
    got = f'a function of ({", ".join(signature.parameters)})'
    raise _error(setting, value, got, expected, str(e)) from e
  return found


def _error(
  setting: str, value: str, got: str, expected: str = '', fix: str = ''
) -> UserError:
  return UserError([Problem(f'{setting}={value}', got, expected, fix)])


def _find(setting: str, value: str) -> object:
  if (setting, value) in _objects:
    return _objects[setting, value]
  if is_registered(value):
    got = 'an object that exists only in the program that started the run'
    fix = 'pass the object again, or name it as module:attribute'
    raise _error(setting, value, got, '', fix)
  if value not in _trusted:
    got = "code that this process's own config or command line does not name"
    fix = f'if you trust it, pass --config.{setting}={value}'
    raise _error(setting, value, got, '', fix)
  module, _, attributes = value.partition(':')
  found: object = _import(setting, value, module)
  for name in attributes.split('.'):
    if not hasattr(found, name):
      close = difflib.get_close_matches(name, dir(found), n=1)
      got = f'no attribute {name} in {getattr(found, "__file__", found)}'
      fix = f'did you mean {close[0]}?' if close else ''
      raise _error(setting, value, got, '', fix)
    found = getattr(found, name)
  return found


def _import(setting: str, value: str, module: str) -> types.ModuleType:
  with blame.blamed(setting, value):
    try:
      imported = importlib.import_module(module)
    except ModuleNotFoundError as e:
      if not f'{module}.'.startswith(f'{e.name}.'):
        raise  # The module exists, and one of its own imports fails.
      folder = f'in {_folders[-1]}' if _folders else 'beside the config file'
      expected = f'a module {folder}, on PYTHONPATH or installed'
      fix = 'every machine of a run needs it'
      if pathlib.Path(f'{module}.py').is_file():
        fix = 'it is in the current directory, so set PYTHONPATH=.'
      if module.endswith('.py'):
        fix = 'leave out .py'
      got = f'no module named {e.name}'
      raise _error(setting, value, got, expected, fix) from e
  top = module.partition('.')[0]
  used = getattr(sys.modules.get(top), '__file__', None)
  specs = [
    importlib.machinery.PathFinder.find_spec(top, [str(x)]) for x in _folders
  ]
  own = [pathlib.Path(x.origin).resolve() for x in specs if x and x.origin]
  if own and not (used and filecmp.cmp(used, own[-1], shallow=False)):
    got = f'the module {used or top}, which hides {own[-1]}'
    raise _error(setting, value, got, '', 'rename one of the two')
  return imported
