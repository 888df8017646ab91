"""Warns about settings that cannot take effect, also with the user's task."""

import contextlib
import dataclasses
from typing import TypeVar

import jax

from diloco_jax import extensions
from diloco_jax.config import schema
from diloco_jax.config import unused
from diloco_jax.config.schema import RunConfig
from diloco_jax.launch import assembly
from diloco_jax.launch.corpus import preparation
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs

T = TypeVar('T')

# These act on every task. The rest of `model` and `data` is the task's to read.
_APPLIED = ('data.batch', 'data.workers', 'data.stall_s', 'data.first_shards')


def warn(run: RunConfig, task: Task) -> None:
  """Logs a warning for each group of settings that has no effect."""
  for line in (*unused.warnings(run), *_task_warnings(run, task)):
    logs.tell(logs.WARNING, line)


def _task_warnings(run: RunConfig, task: Task) -> list[str]:
  paths = [
    x
    for x in unused.changed(run)
    if x.startswith(('model.', 'data.')) and x not in _APPLIED
  ]
  if not paths:
    return []
  if extensions.is_path(run.task):
    # The probe only informs a warning, so its failure must not stop the run.
    with contextlib.suppress(Exception):
      read = _read_by_factory(run)
      reason = f'because the task of {run.task} does not read these settings'
      return unused.warning((x for x in paths if x not in read), reason)
    return []
  flat = schema.to_flat(run)

  def held(path: str) -> object:
    section, name = path.split('.')
    return getattr(getattr(task, section, None), name, None)

  reason = 'on a task object, unless you have built it from these settings'
  return unused.warning((x for x in paths if held(x) != flat[x]), reason)


def _read_by_factory(run: RunConfig) -> set[str]:
  """Builds and traces the task, and returns the settings that it has read."""
  read: set[str] = set()
  config = dataclasses.replace(
    run,
    model=_recording(run.model, 'model', read),
    data=_recording(run.data, 'data', read),
  )
  task = extensions.load('task', run.task, extensions.PARAMETERS['task'])(
    config
  )
  key = jax.random.key(0)
  params, state = jax.eval_shape(task.init, key)
  if text := preparation.text_task(task):  # A real batch needs the corpus.
    batch = preparation.blank_batch(task)
    read.update(
      f'data.{x.name}'
      for x in dataclasses.fields(run.data)
      if getattr(text.data, x.name, None) == getattr(run.data, x.name)
    )
  else:
    batch = assembly.first_batch(task)
    next(iter(task.batches('test', None)), None)
  jax.eval_shape(lambda *x: task.loss(*x, True), params, state, batch, key)
  return read


def _recording(options: T, section: str, read: set[str]) -> T:
  """Returns a copy of `options` that adds each setting it is asked for."""

  def get(self: T, name: str) -> object:
    read.add(f'{section}.{name}')
    return object.__getattribute__(self, name)

  assert dataclasses.is_dataclass(options) and not isinstance(options, type)
  cls = type(type(options).__name__, (type(options),), {})
  copy: T = cls(**dataclasses.asdict(options))
  cls.__getattribute__ = get  # type: ignore[assignment, method-assign]
  return copy
