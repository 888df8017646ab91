"""Records where a run's own modules are, and finds those that the user trusts."""

from collections.abc import Collection, Mapping
import importlib.util
import json
import os
import pathlib
import shutil
import sys

from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import trust


def record(run: RunConfig, workdir: pathlib.Path) -> None:
  """Makes a directory the user's own, and writes the folders of the user's modules.

  A copied directory gets a new seal, which hides its compiled programs and modules.
  """
  run_dir = RunDir(workdir)
  if not trust.is_own(workdir):
    trust.seal(workdir)
  if paths := user_code.named(run):
    found = [str(x) for x in extensions.search_folders(paths.values())]
    folders = [
      {'path': x, 'relative': os.path.relpath(x, workdir.resolve())}
      for x in found
    ]
    disk.write_atomic(run_dir.code, json.dumps({'folders': folders}))
    for value in filter(extensions.is_trusted, paths.values()):
      trust.remember(value, found, found)
      # A run in a bucket records no folders.
      if trust.folders_of(value, ()) is None:
        trust.remember(value, (), ())
    if run.launch.runtime == 'ray' and run.launch.ray_address:
      _copy(extensions.own_modules(paths.values()), workdir)


def _copy(modules: list[pathlib.Path], workdir: pathlib.Path) -> None:
  """Copies Python files to the one directory that all nodes of a cluster see."""
  target = RunDir(workdir.absolute()).own_modules
  sources = {
    file.relative_to(module.parent): file.read_bytes()
    for module in modules
    for file in (module.rglob('*.py') if module.is_dir() else [module])
    # A package may contain the run directory, and so an earlier copy.
    if not (target.is_relative_to(module) and file.is_relative_to(target))
  }
  shutil.rmtree(target, ignore_errors=True)
  for name, content in sources.items():
    (target / name).parent.mkdir(parents=True, exist_ok=True)
    (target / name).write_bytes(content)


def _is_found(path: str) -> bool:
  top = path.partition(':')[0].partition('.')[0]
  return top in sys.modules or importlib.util.find_spec(top) is not None


def _recorded(workdir: pathlib.Path) -> dict[str, str]:
  """Returns the relative path of each recorded folder. Raises UserError."""
  file = RunDir(workdir).code
  try:
    entries = json.loads(file.read_bytes())['folders'] if file.exists() else ()
    return {str(x['path']): str(x['relative']) for x in entries}
  except (OSError, ValueError, KeyError, TypeError) as e:
    fix = 'delete it, and put the modules on PYTHONPATH'
    problem = Problem(str(file), repr(e), 'JSON as written by a run', fix)
    raise UserError([problem]) from e


def _add_own_folders(paths: Collection[str], workdir: pathlib.Path) -> None:
  for path, relative in _recorded(workdir).items():
    folder = pathlib.Path(path)
    # The project may have moved with its runs.
    extensions.add_folder(folder if folder.is_dir() else workdir / relative)
  copy = RunDir(workdir).own_modules
  if copy.is_dir() and not all(map(_is_found, paths)):
    extensions.add_folder(copy)


def allow_all(run: RunConfig, workdir: pathlib.Path) -> None:
  """Lets a launcher's process import the code that the launcher has just recorded.

  Raises:
    UserError: The record of the folders is damaged.
  """
  if paths := user_code.named(run).values():
    extensions.trust(*paths)
    _add_own_folders(paths, workdir)


def allow_trusted(run: RunConfig, workdir: pathlib.Path) -> None:
  """Lets this process import that code of a stored run which the user has trusted.

  Raises:
    UserError: The record of the folders is damaged.
  """
  for path in user_code.named(run).values():
    folders = trust.folders_of(path, list(_recorded(workdir)))
    if folders is None:
      continue
    extensions.trust(path)
    if trust.is_own(workdir):
      _add_own_folders([path], workdir)
    for folder in filter(pathlib.Path.is_dir, map(pathlib.Path, folders)):
      extensions.add_folder(folder)


def allow_named(
  run: RunConfig, workdir: pathlib.Path, given: Mapping[str, str]
) -> None:
  """Imports the code that the user names for a stored run, and trusts it from now on.

  Raises:
    UserError: It is not the run's, or cannot be imported.
  """
  user_code.trust_given(run, given)
  paths = user_code.named(run, given)
  user_code.load(paths)
  folders = [str(x) for x in extensions.search_folders(paths.values())]
  for path in paths.values():
    trust.remember(path, list(_recorded(workdir)), folders)
