"""Compares a run with the record of its inputs that version 0.8 or earlier wrote.

Versions 0.3 to 0.7 recorded digests of source files. Version 0.8 recorded two digests
for a part that can be traced, of its code and of its program.
"""

from collections.abc import Iterable, Iterator, Mapping
import functools
import hashlib
import inspect
import pathlib
import sys

import jax

from diloco_jax import extensions
from diloco_jax.config import method as method_lib
from diloco_jax.config import reporting
from diloco_jax.config import schema
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.extensions import loaded_code
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import programs
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task

_VERSIONS = 'versions'  # Only the records of version 0.8 have this key.
_DATA_CODE = "the data's code"
_MISSED_EDITS = (
  'version 0.8 has trained some of these runs, and has not recorded the lists,'
  ' dictionaries, arrays and attributes that your task reads. If you have edited one'
  ' since then, pass --retrain (retrain=True). Edits from now on are detected.'
)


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


def _model(run: RunConfig, task: Task) -> Iterator[bytes]:
  """Yields the programs of a user's task, wherever their code comes from."""
  if type(task) in assembly.TASKS.values():
    return
  key = jax.random.key(0)
  batch = Reader(task).first_batch(run.lanes)

  def program(key: jax.Array, batch: object) -> object:
    return task.loss(*task.init(key), batch, key, True)

  yield jax.jit(program).lower(key, batch).as_text().encode()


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
  yield _DATA_CODE, code, False


def _of_sources(run: RunConfig, task: Task) -> dict[str, str]:
  parts: dict[str, Iterable[bytes]] = {
    'the model': _model(run, task),
    'the fault plan': [pathlib.Path(x).read_bytes() for x in [run.chaos] if x],
    **{k: [_source(k, x)] for k, x in user_code.named(run).items()},
  }
  return {k: hashlib.sha256(b''.join(x)).hexdigest() for k, x in parts.items()}


def _of_programs(run: RunConfig, task: Task) -> dict[str, str]:
  found = {}
  for name, code, is_traced in _code(run, task):
    program = programs.digest(run, task, name, code) if is_traced else ''
    found[name] = f'{code} {program}'
  return found


def changed(
  then: Mapping[str, str], run: RunConfig, task: Task, files: Mapping[str, str]
) -> list[str]:
  """Returns the inputs that have changed since a record was written.

  Args:
    then: The record.
    run: The run's configuration.
    task: Its task.
    files: Today's digests of its data, its initial model and its fault plan.
  """
  of_code = _of_programs if _VERSIONS in then else _of_sources
  now = {**files, **of_code(run, task)}

  def is_same(name: str) -> bool:
    old_code, _, old_program = then.get(name, '').partition(' ')
    code, _, program = now.get(name, '').partition(' ')
    # Other libraries may trace the same code to another program.
    return code == old_code or bool(program and program == old_program)

  names = [x for x in {**now, **then} if x != _VERSIONS and not is_same(x)]
  if not names and _VERSIONS in then and _DATA_CODE in then:
    reporting.warn(_MISSED_EDITS)
  return names
