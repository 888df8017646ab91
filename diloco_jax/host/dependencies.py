"""Explains an installation in which JAX and Flax do not work together.

Flax uses private parts of JAX and declares no upper bound on it, so pip can
install a pair that fails on import. The failure is recognized when it happens,
which costs a working installation nothing and needs no table of broken pairs.
"""

from collections.abc import Iterator
import contextlib
import importlib.metadata
import shlex
import sys
import traceback

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

# The same versions as in constraints.txt, which an installed package lacks.
TESTED = {'jax': '0.12.2', 'jaxlib': '0.12.2', 'flax': '0.12.13'}


def _installed(name: str) -> str:
  try:
    return importlib.metadata.version(name)
  except importlib.metadata.PackageNotFoundError:
    return '(not installed)'


def _is_failed_import(error: Exception) -> bool:
  """Returns whether `error` comes from importing one of the packages."""
  modules = [
    frame.f_globals.get('__name__', '')
    for frame, _ in traceback.walk_tb(error.__traceback__)
    if frame.f_code.co_name == '<module>'
  ]
  if isinstance(error, ModuleNotFoundError):
    modules.append(error.name or '')
  return any(name.partition('.')[0] in TESTED for name in modules)


@contextlib.contextmanager
def explained() -> Iterator[None]:
  """Turns a failed import of untested JAX or Flax versions into a UserError."""
  try:
    yield
  except Exception as error:
    if not _is_failed_import(error):
      raise
    installed = {name: _installed(name) for name in TESTED}
    if installed == TESTED:
      raise  # Installing them again would not help.
    versions = ', '.join(f'{name} {x}' for name, x in installed.items())
    pins = [f'{name}=={x}' for name, x in TESTED.items()]
    problem = Problem(
      'installed packages',
      f'{versions}, which fail to import ({type(error).__name__}: {error})',
      'versions that work together',
      f'run: {shlex.join([sys.executable, "-m", "pip", "install", *pins])}',
    )
    raise UserError([problem]) from error
