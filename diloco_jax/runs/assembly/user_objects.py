"""Turns the objects that `diloco_jax.run` is given into settings of the run."""

from collections.abc import Callable, Iterator, Mapping
import contextlib
import copy
import dataclasses
import hashlib
import inspect
import pathlib
import sys
from typing import cast

import jax
from ml_collections import ConfigDict
import optax

from diloco_jax import config as config_lib
from diloco_jax.algorithm import IslandRule
from diloco_jax.config import conversion
from diloco_jax.config import method as method_lib
from diloco_jax.config import presets
from diloco_jax.config import rates
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.migrations import readers
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import settling
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs

TaskFactory = Callable[[RunConfig], Task]

# The argument of `run` that replaces each setting.
_ARGUMENTS = {
  'task': 'task',
  'method': 'method',
  'outer.rule': 'outer_optimizer',
  'inner.optimizer': 'inner_optimizer',
  'sync.merge': 'merge',
  'sync.upload': 'upload',
  'sync.download': 'download',
  'sync.island_rule': 'island_rule',
  'sync.upload_filter': 'upload_filter',
  'metrics.callback': 'callback',
}
# These apply to any optimizer. The rest of their sections are its options.
_ALWAYS_USED = (
  'outer.restart_every',
  'inner.accumulate',
  'inner.bf16',
  'inner.fp8',
  'inner.rewarm',
  'inner.relative_state',
  'inner.shared_noise',
)


def resolve(
  task: Task | TaskFactory,
  config: ConfigDict | RunConfig,
  objects: Mapping[str, object],
  workdir: pathlib.Path | None,
  *,
  runtime: str = '',
) -> tuple[Task, RunConfig]:
  """Returns the task, and a configuration that names the objects.

  Args:
    task: A task or a task factory.
    config: The configuration, which is not modified.
    objects: The objects by the setting that they replace; None is skipped.
    workdir: The run directory, if there is one.
    runtime: Replaces `launch.runtime` before the settings are validated.

  Raises:
    UserError: An object conflicts with a setting, or the factory fails.
  """
  objects = {k: x for k, x in objects.items() if x is not None}
  is_made = is_factory(task)
  # `make_task` needs `config.task`.
  if is_made and task is not assembly.make_task and not _names(config, task):
    objects['task'] = task
  values = {k: _register(k, x) for k, x in objects.items()}
  with with_rates_for(task):
    run = _configured_for(runtime, config, values, workdir)
  problems = list(_replaced(_chosen(config), values, run))
  for setting, obj in objects.items():
    if extensions.is_optimizer(obj) and setting != 'metrics.callback':
      problems += _unused_options(setting, run)
  if problems:
    raise UserError(problems)
  run = settling.settled(run, workdir, None if is_made else cast(Task, task))
  stored = run if workdir is None else resume.resumed(run, workdir)
  made = assembly.make_task(stored) if is_made else cast(Task, task)
  made = with_reader_of(stored, made)
  if not is_made and extensions.is_path(run.task):
    _check_is_named(made, run)
  if 'inner.optimizer' in objects and hasattr(made, 'inner_optimizer'):
    got = 'an optimizer for a task that has the method inner_optimizer'
    raise UserError([Problem('inner_optimizer', got, 'one of the two', '')])
  return made, run


def _optimizer_classes(task: object) -> frozenset[str]:
  """Returns the names of the classes that share a task's `inner_optimizer`."""
  if not hasattr(task, 'inner_optimizer'):
    return frozenset()
  cls = task if isinstance(task, type) else type(task)
  method = inspect.getattr_static(task, 'inner_optimizer', None)
  names = {cls.__name__}
  related = [x for x in cls.__mro__ if 'inner_optimizer' in vars(x)][:1]
  while related:
    other = related.pop()
    if inspect.getattr_static(other, 'inner_optimizer') is method:
      names.add(other.__name__)
      related += type.__subclasses__(other)
  return frozenset(names)


@contextlib.contextmanager
def with_rates_for(task: Task | TaskFactory | None) -> Iterator[None]:
  """Lets the default learning rates suit a task, which a config may not name."""
  described = None
  if task is not None:
    classes, is_made = _optimizer_classes(task), is_factory(task)
    if classes or not is_made:
      is_text = not is_made and built_in.is_text(task)
      described = rates.TaskObject(classes, is_text, is_made)
  token = rates.task_object.set(described)
  try:
    yield
  finally:
    rates.task_object.reset(token)


def with_reader_of(run: RunConfig, task: Task) -> Task:
  """Returns a text task that keeps the sample order of a resumed run."""
  reader = getattr(run.data, 'reader', readers.NEWEST)
  is_kept = reader < readers.NEWEST or run.data.first_shards
  if not is_kept or not built_in.is_text(task):
    return task
  older = copy.copy(task)
  older.data = dataclasses.replace(
    task.data,
    reader=min(reader, task.data.reader),
    first_shards=run.data.first_shards,
  )
  return cast(Task, older)


def is_factory(task: object) -> bool:
  """Returns whether `task` must be called with the config to get a task."""
  if isinstance(task, type):  # A class with static methods is itself a task.
    loss = inspect.getattr_static(task, 'loss', None)
    return not isinstance(loss, (staticmethod, classmethod))
  return callable(task) and not any(hasattr(task, x) for x in ('init', 'loss'))


def with_factory(run: RunConfig, factory: object) -> RunConfig:
  """Returns `run` with the given task factory."""
  if factory is assembly.make_task:  # It makes the task that `run` names.
    return run
  return dataclasses.replace(run, task=_register('task', factory))


def name_factory(config: ConfigDict, factory: object) -> None:
  """Lets a config name a factory, unless it conflicts with the config's own."""
  if factory is not assembly.make_task and not extensions.is_path(config.task):
    config.task = _register('task', factory)


def _names(config: ConfigDict | RunConfig, factory: object) -> bool:
  """Returns whether `config.task` is the path of this very function."""
  path = getattr(config, 'task', '')
  module, _, name = path.partition(':')
  return bool(name) and getattr(sys.modules.get(module), name, None) is factory


def name_callback(config: ConfigDict, callback: object) -> None:
  """Lets a config name a callback. Raises UserError if it has one of its own."""
  if config.metrics.callback:
    got = f'an object, and also metrics.callback={config.metrics.callback}'
    raise UserError([Problem('callback', got, 'one of the two', '')])
  config.metrics.callback = _register('metrics.callback', callback)


def _check_is_named(task: Task, run: RunConfig) -> None:
  """A task object may accompany `config.task` only if that makes its like."""
  given, named = type(task).__name__, type(assembly.make_task(run)).__name__
  if given != named:
    got = f'a {given}, and also task={run.task}, which makes a {named}'
    raise UserError([Problem('task', got, 'one of the two', '')])


def _register(setting: str, obj: object) -> str:
  """A setting names a function, so a finished object is wrapped in one."""
  if setting == 'method':
    return method_lib.named(obj)
  if setting in ('outer.rule', 'inner.optimizer'):
    if extensions.is_optimizer(obj):
      obj = cast(optax.GradientTransformation, obj)
      return extensions.register(setting, lambda options: obj, _name_of(obj))
  elif setting in ('sync.upload', 'sync.download'):
    is_codec = hasattr(obj, 'encode') and hasattr(obj, 'decode')
    if is_codec and not isinstance(obj, type):
      return extensions.register(setting, lambda: obj, type(obj).__name__)
  elif isinstance(obj, IslandRule) and setting == 'sync.island_rule':
    function = obj.receive or obj.send
    name = getattr(function, '__qualname__', 'rule').replace('.<locals>', '')
    return extensions.register(setting, lambda config: obj, name)
  elif setting == 'metrics.callback' and not isinstance(obj, type):
    if (
      not callable(obj)
      or hasattr(obj, 'on_merge')
      or hasattr(obj, 'on_evaluation')
    ):
      return extensions.register(
        setting, lambda config: obj, type(obj).__name__
      )
  return extensions.register(setting, obj)


def _name_of(tx: optax.GradientTransformation) -> str:
  """Names an optimizer by its state, which a resume must be able to restore."""
  try:
    state = jax.eval_shape(tx.init, {'w': jax.ShapeDtypeStruct((2, 2), 'f4')})
  except Exception:  # It may need the names of the real parameters.
    return 'optax'
  paths = [jax.tree_util.keystr(x) for x, _ in jax.tree.leaves_with_path(state)]
  return f'optax_{hashlib.sha256(" ".join(paths).encode()).hexdigest()[:8]}'


def _configured_for(
  runtime: str,
  config: ConfigDict | RunConfig,
  values: Mapping[str, str],
  workdir: pathlib.Path | None,
) -> RunConfig:
  if not runtime:
    return _configured(config, values, workdir)
  has_launch = isinstance(config, ConfigDict) and 'launch' in config
  own = {'launch.runtime': runtime} if has_launch else {}
  with logs.each_warning_once():
    try:
      run = _configured(config, {**values, **own}, workdir)
    except UserError as error:
      # A setting that suits the config's own runtime only gets a warning.
      try:
        run = _configured(config, values, workdir)
      except UserError:
        raise error from None
  return run.on(runtime)


def _configured(
  config: ConfigDict | RunConfig,
  values: Mapping[str, str],
  workdir: pathlib.Path | None,
) -> RunConfig:
  if not isinstance(config, RunConfig):
    if values and isinstance(config, ConfigDict):
      config = conversion.editable(config)
      config.update_from_flattened_dict(values)
      method_lib.override(config, values)
    return config_lib.resolve(config, workdir=workdir)
  if not values:
    return config
  if 'method' in values:
    got = 'a config that is already resolved'
    raise UserError([Problem('method', got, 'a ConfigDict', '')])
  given = {*config.given, *(x for x in values if x in schema.GIVEN_PATHS)}
  tree = schema.unflatten(schema.to_flat(config) | dict(values))
  return serialization.build(tree, tuple(sorted(given)))


def _chosen(config: ConfigDict | RunConfig) -> dict[str, object]:
  """Returns the settings that the user has not left at their defaults."""
  if isinstance(config, RunConfig):
    flat = schema.as_given(config)
  else:
    flat = schema.flatten(conversion.editable(config).to_dict())
  if flat.get('task') in tasks.OPTIONS:  # It only selects `model` and `data`.
    del flat['task']
  declared = schema.declarations(tasks.LANGUAGE_MODEL)
  return {
    path: value
    for path, value in flat.items()
    if path in declared and value not in (None, declared[path].default)
    if not (path in rates.PATHS and value == declared[path].fallback)
  }


def _replaced(
  chosen: Mapping[str, object], values: Mapping[str, str], run: RunConfig
) -> Iterator[Problem]:
  for setting, value in values.items():
    argument = _ARGUMENTS[setting]
    is_local = not setting.startswith(('sync.', 'outer.'))
    if run.preset == presets.DATA_PARALLEL and not is_local:
      expected = f'none with preset={run.preset}, which merges nothing'
      yield Problem(argument, 'an object', expected, 'remove the argument')
    elif chosen.get(setting, value) != value:
      got = f'an object, and also {setting}={chosen[setting]}'
      yield Problem(argument, got, 'one of the two', '')


def _unused_options(setting: str, run: RunConfig) -> Iterator[Problem]:
  section = setting.partition('.')[0]
  for path, value in _chosen(run).items():
    if path.startswith(f'{section}.') and path not in (setting, *_ALWAYS_USED):
      yield Problem(
        path,
        str(value),
        f'its default, because {_ARGUMENTS[setting]} is a finished optimizer',
        'remove the setting, or pass a function of the options',
      )
