"""Identifies what a run depends on besides its settings: data and code."""

from collections.abc import Iterable, Iterator, Mapping
import functools
import hashlib
from importlib import metadata
import inspect
import json
import pathlib
import sys

import jax
import numpy as np

import diloco_jax
from diloco_jax import extensions
from diloco_jax.config import method as method_lib
from diloco_jax.config import overrides
from diloco_jax.config import schema
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.extensions import loaded_code
from diloco_jax.fs import disk
from diloco_jax.launch import assembly
from diloco_jax.launch.corpus import preparation
from diloco_jax.launch.corpus.reader import Reader
from diloco_jax.launch.in_process import virtual_conditions
from diloco_jax.launch.sweeps import programs
from diloco_jax.run_dir import RunDir
from diloco_jax.tasks.base import Task

_FILE = 'sweep_inputs.json'
_VERSIONS = 'versions'  # Only `fingerprints` has this key.


def _source(setting: str, path: str) -> bytes:
  """Returns the file that defines a function, or its cell in a notebook."""
  function = extensions.load(setting, path, extensions.PARAMETERS[setting])
  module = path.partition(':')[0]
  if module != '__main__' and (
    file := getattr(sys.modules.get(module), '__file__', None)
  ):
    return pathlib.Path(file).read_bytes()
  while isinstance(function, functools.partial):
    function = function.func
  try:
    return inspect.getsource(function).encode()
  except (OSError, TypeError):
    code = getattr(function, '__code__', None)
    return repr(code and (code.co_code, code.co_consts)).encode()


def _data(run: RunConfig, task: Task) -> Iterator[bytes]:
  if text := Reader(task).text:
    with preparation.progress_bar() as show:
      text.prepare(show)
    yield text.fingerprint().encode()
    return
  for leaf in jax.tree.leaves(Reader(task).first_batch(run.lanes)):
    yield np.asarray(leaf).tobytes()
  for leaf in jax.tree.leaves(next(iter(task.batches('test', None)), None)):
    yield np.asarray(leaf).tobytes()


def _model(run: RunConfig, task: Task) -> Iterator[bytes]:
  """Yields the programs of a user's task, wherever their code comes from."""
  if type(task) in assembly.TASKS.values():
    return
  key = jax.random.key(0)
  batch = Reader(task).first_batch(run.lanes)

  def program(key: jax.Array, batch: object) -> object:
    return task.loss(*task.init(key), batch, key, True)

  yield jax.jit(program).lower(key, batch).as_text().encode()


def _initial_model(init_from: str) -> Iterator[bytes]:
  folder = pathlib.Path(init_from.partition('@')[0]).expanduser()
  if not init_from or not folder.is_dir():
    return
  tape = RunDir(folder).syncer_tape
  for file in [tape] if tape.exists() else sorted(folder.iterdir()):
    yield f'{file.name} {file.stat().st_size} {file.stat().st_mtime}'.encode()


def _files(
  run: RunConfig, task: Task, is_given: bool
) -> dict[str, Iterable[bytes]]:
  data = list(_data(run, task))
  for k in () if is_given else range(run.places):
    own = overrides.of_island(run, k)
    if own.names_own_data:
      data += _data(own, assembly.make_task(own))
  # A parent may train on, which changes its newest state and no earlier one.
  moving = '' if '@' in run.branch_from else run.branch_from
  return {
    'the data': data,
    'the initial model': _initial_model(moving or run.init_from),
  }


def _hashed(parts: Mapping[str, Iterable[bytes]]) -> dict[str, str]:
  return {k: hashlib.sha256(b''.join(x)).hexdigest() for k, x in parts.items()}


def digests(run: RunConfig, task: Task, is_given: bool) -> dict[str, str]:
  """Returns what versions 0.3 to 0.7 have recorded in place of `fingerprints`."""
  return _hashed({
    **_files(run, task, is_given),
    'the model': _model(run, task),
    'the fault plan': [pathlib.Path(x).read_bytes() for x in [run.chaos] if x],
    **{k: [_source(k, x)] for k, x in user_code.named(run).items()},
  })  # fmt: skip


def _code(run: RunConfig, task: Task) -> Iterator[tuple[str, str, bool]]:
  """Yields each part of the user's, its code's digest, and whether to trace it."""
  codes = {}
  for setting, path in user_code.named(run).items():
    found = extensions.load(setting, path, extensions.PARAMETERS[setting])
    is_pure = setting not in ('task', user_code.CALLBACK)
    codes[setting] = loaded_code.digest(found, with_mutable=is_pure)
    if setting != 'method':
      yield setting, codes[setting], is_pure
  for setting, value in schema.to_flat(run).items():
    if setting in extensions.PARAMETERS and method_lib.is_part(value):
      yield setting, codes.get('method', ''), True
  if type(task) in assembly.TASKS.values():
    return
  code = loaded_code.digest(task, with_mutable=False)
  yield programs.MODEL, code, True
  yield programs.TEST_LOSS, code, True
  if hasattr(task, 'inner_optimizer'):
    yield programs.OPTIMIZER, code, True
  code = loaded_code.digest(Reader(task).function, with_mutable=False)
  yield "the data's code", code, False


def fingerprints(run: RunConfig, task: Task, is_given: bool) -> dict[str, str]:
  """Returns a digest of each input, by the name that a message gives it.

  A part that can be traced has two, of its code and of its program.

  Args:
    run: The configuration.
    task: Its task.
    is_given: Whether the task is the caller's, in place of the config's.
  """
  faults = [
    x._replace(at=float(x.at), lasts=float(x.lasts))
    for x in virtual_conditions.faults(run)
  ]
  plan = [json.dumps(sorted(faults), default=int).encode()]
  plan += [json.dumps(x).encode() for x in virtual_conditions.pool(run)]
  found = _hashed(_files(run, task, is_given) | {'the fault plan': plan})
  for name, code, is_traced in _code(run, task):
    program = programs.digest(run, task, name, code) if is_traced else ''
    found[name] = f'{code} {program}'
  versions = [
    jax.__version__,
    diloco_jax.__version__,
    *map(metadata.version, ('flax', 'optax')),
  ]
  return found | {_VERSIONS: ' '.join(versions)}


def changed(
  folder: pathlib.Path, run: RunConfig, task: Task, is_given: bool
) -> list[str]:
  """Returns the changed inputs of a finished run, and otherwise updates its record."""
  then = recorded(folder) or {}
  now = fingerprints(run, task, is_given)
  compared = now if _VERSIONS in then else digests(run, task, is_given)
  # Other libraries may trace the same code to another program.
  is_upgraded = then.get(_VERSIONS) != now[_VERSIONS]

  def is_same(name: str) -> bool:
    old_code, _, old_program = then.get(name, '').partition(' ')
    code, _, program = compared.get(name, '').partition(' ')
    if program and program == old_program:
      return True
    return code == old_code and (is_upgraded or not program)

  names = [x for x in compared | then if x != _VERSIONS and not is_same(x)]
  if not names and then != now:
    record(folder, now)
  return names


def record(folder: pathlib.Path, found: dict[str, str]) -> None:
  disk.write_atomic(folder / _FILE, json.dumps(found))


def recorded(folder: pathlib.Path) -> dict[str, str] | None:
  """Returns the digests of a run; those of version 0.2.0 have none."""
  try:
    return dict(json.loads((folder / _FILE).read_text('utf-8')))
  except FileNotFoundError:
    return None
