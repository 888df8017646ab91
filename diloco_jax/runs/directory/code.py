"""Records where a run's own modules are, so that later processes find them."""

import importlib.util
import json
import os
import pathlib
import shutil
import sys

from diloco_jax import extensions
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.fs import disk
from diloco_jax.run_dir import RunDir


def record(run: RunConfig, workdir: pathlib.Path) -> None:
  """Writes the folders of the user's modules, if the run names any."""
  if paths := user_code.named(run):
    folders = [
      {'path': str(x), 'relative': os.path.relpath(x, workdir.resolve())}
      for x in extensions.search_folders(paths.values())
    ]
    disk.write_atomic(RunDir(workdir).code, json.dumps({'folders': folders}))
    if run.launch.runtime == 'ray' and run.launch.ray_address:
      _copy(extensions.own_modules(paths.values()), workdir)


def _copy(modules: list[pathlib.Path], workdir: pathlib.Path) -> None:
  """Copies Python files to the one directory that all nodes of a cluster see."""
  target = RunDir(workdir.absolute()).modules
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


def trust(run: RunConfig, workdir: pathlib.Path) -> None:
  """Allows this process to import the code that a stored run names.

  Only the run's own processes and commands that execute its model call this.

  Raises:
    UserError: The record of the folders is damaged.
  """
  paths, file = user_code.named(run), RunDir(workdir).code
  extensions.trust(*paths.values())
  if not paths or not file.exists():
    return
  try:
    for entry in json.loads(file.read_text(encoding='utf-8'))['folders']:
      folder = pathlib.Path(entry['path'])
      if not folder.is_dir():  # The project may have moved with its runs.
        folder = workdir / entry['relative']
      extensions.add_folder(folder)
  except (OSError, ValueError, KeyError, TypeError) as e:
    fix = 'delete it, and put the modules on PYTHONPATH'
    problem = Problem(str(file), repr(e), 'JSON as written by a run', fix)
    raise UserError([problem]) from e
  copy = RunDir(workdir).modules
  if copy.is_dir() and not all(map(_is_found, paths.values())):
    extensions.add_folder(copy)
