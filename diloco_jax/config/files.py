"""Loads a config file, and makes the modules beside it importable."""

import importlib.machinery
import importlib.util
import pathlib
import sys
import types

from ml_collections import ConfigDict

from diloco_jax.config import builtin
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.extensions import blame

MODULE = 'config_file'  # The name under which the file is executed.


def load(path: str) -> tuple[ConfigDict | None, list[Problem]]:
  """Returns the config of FILE[:ARGUMENT] or a built-in name, and problems."""
  where = f'--config={path}'
  name, *arguments = path.split(':', 1)
  try:
    file = builtin.find(name)
  except UserError as e:
    return None, list(e.problems)
  if file not in builtin.FILES.values():
    extensions.add_folder(file.resolve().parent)
  try:
    module = _execute(file)
    if not hasattr(module, 'get_config'):
      fix = f'see {builtin.FILES["tiny"]} for an example'
      return None, [Problem(where, 'no get_config()', 'a function', fix)]
    config = module.get_config(*arguments)
  except Exception as e:  # A user's file may raise anything.
    return None, [_problem(where, file, e)]
  if not isinstance(config, ConfigDict):
    got = f'get_config() returns {type(config).__name__}'
    fix = 'return default_config() with changes'
    return None, [Problem(where, got, 'a ConfigDict', fix)]
  return config, []


def _execute(file: pathlib.Path) -> types.ModuleType:
  loader = importlib.machinery.SourceFileLoader(MODULE, str(file))
  spec = importlib.util.spec_from_loader(MODULE, loader)
  assert spec is not None
  module = sys.modules[MODULE] = importlib.util.module_from_spec(spec)
  loader.exec_module(module)
  return module


def _problem(where: str, file: pathlib.Path, error: Exception) -> Problem:
  name, line = blame.origin(error) or (str(file), 0)
  if pathlib.Path(name).resolve() != file.resolve():
    got = extensions.describe_error(error)
  elif isinstance(error, SyntaxError) and file.suffix != '.py':
    return Problem(where, 'not Python', 'a Python file', '')
  else:
    message = str(error.args[0])[:160] if error.args else ''
    place = f' at line {line}' if line else ''
    got = f'{type(error).__name__}{place}: {message}'
  return Problem(where, got, 'a file that loads', '')
