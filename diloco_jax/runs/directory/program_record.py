"""Records the user's loss and optimizers, so that a resume can detect an edit.

The record has the shapes of a batch, the environment, and three digests for each
part: of its traced program, of the operations in that program, and of its code. Code
that iterates over a set gives each process another order of the same operations, so
another order counts as an edit only if the code or its values have changed too.
"""

import hashlib
import inspect
import json
import pathlib
import re
import sys

import jax

from diloco_jax import extensions
from diloco_jax.config import method as method_lib
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.extensions import loaded_code
from diloco_jax.extensions import read_values
from diloco_jax.fs import disk
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import programs
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task

_OPERATION = re.compile(r'hlo\.\w+|dense<[^>]*>|tensor<[^>]*>')
# These options of JAX change what the same code is traced to.
_OPTIONS = re.compile(r'jax_.*(x64|disable_jit|precision|prng|threefry|_jvp)')


def _hashed(text: str) -> str:
  return hashlib.sha256(text.encode()).hexdigest()


def _code(run: RunConfig, task: Task) -> dict[str, str]:
  """Returns a digest of the code of each part that the user has written."""
  own: dict[str, object] = {
    k: extensions.load(k, x, extensions.PARAMETERS[k])
    for k, x in user_code.named(run, ['inner.optimizer', 'outer.rule']).items()
  }
  of_method = own.pop('method', None)
  values = {
    'inner.optimizer': run.inner.optimizer,
    'outer.rule': run.outer.rule,
  }
  for setting, value in values.items():
    if of_method is not None and method_lib.is_part(value):
      own[setting] = of_method
  if hasattr(task, 'inner_optimizer'):
    own[programs.OPTIMIZER] = task.inner_optimizer
  found = {k: loaded_code.digest(x, with_mutable=False) for k, x in own.items()}
  if type(task) not in assembly.TASKS.values():
    read = read_values.of_members(task, ('loss', '_loss', '_module'))
    found[programs.LOSS] = _hashed(repr(sorted(read.items())))
  return found


def _traced(run: RunConfig, task: Task, part: str, batch: PyTree) -> list[str]:
  """Returns the digests of a program and its operations, if it can be traced."""
  text = programs.text(run, task, part, batch)
  operations = ' '.join(sorted(_OPERATION.findall(text)))
  return [_hashed(text), _hashed(operations)] if text else []


def _environment(run: RunConfig) -> dict[str, str]:
  found = {
    name: inspect.getattr_static(module, '__version__', None)
    for name, module in list(sys.modules.items())
    if '.' not in name
  }
  versions = {k: x for k, x in found.items() if isinstance(x, str)}
  options = sorted(x for x in jax.config.values.items() if _OPTIONS.match(x[0]))
  return versions | {
    'the devices': repr([x.device_kind for x in jax.local_devices()]),
    'the mesh': repr(run.mesh),
    'the options': repr(options),
  }


def write(
  run: RunConfig, task: Task, workdir: pathlib.Path, batch: PyTree
) -> None:
  """Records the programs with which a run begins or resumes.

  Args:
    run: The configuration.
    task: Its task, as the caller has given it.
    workdir: The run directory.
    batch: The shapes of a training batch. Reading one here could change the run.
  """
  try:
    parts = {
      part: [code, *_traced(run, task, part, batch)]
      for part, code in _code(run, task).items()
    }
  except Exception:  # The attributes of a user's object may raise anything.
    parts = {}
  record = {
    'batch': [(x.shape, str(x.dtype)) for x in jax.tree.leaves(batch)],
    'environment': _environment(run),
    'parts': {k: x for k, x in parts.items() if len(x) > 1},
  }
  disk.write_atomic(RunDir(workdir).programs, json.dumps(record))


def _edited(run: RunConfig, task: Task, workdir: pathlib.Path) -> list[str]:
  then = json.loads(RunDir(workdir).programs.read_text('utf-8'))
  now = _environment(run)
  if any(now.get(k, x) != x for k, x in then['environment'].items()):
    return []
  batch = None
  if programs.LOSS in then['parts']:
    structure = jax.tree.structure(Reader(task).first_batch(run.lanes))
    leaves = [jax.ShapeDtypeStruct(*x) for x in then['batch']]
    batch = jax.tree.unflatten(structure, leaves)
  codes, found = _code(run, task), []
  for part, (code, program, operations) in then['parts'].items():
    traced = _traced(run, task, part, batch)
    if not traced or traced[0] == program:
      continue
    is_reordered = traced[1] == operations and codes.get(part) == code
    # Code that draws random numbers while it is traced never repeats its program.
    if not is_reordered and traced == _traced(run, task, part, batch):
      found.append(part)
  return found


def edited(run: RunConfig, task: Task, workdir: pathlib.Path) -> list[str]:
  """Returns the parts that are known to differ from those that were recorded."""
  try:
    return _edited(run, task, workdir)
  except Exception:  # There is no record, or training reports the cause.
    return []
