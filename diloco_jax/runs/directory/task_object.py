"""Records the class of a task that a run's configuration cannot rebuild."""

import pathlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.parameters_only import ParametersOnly


def record(run: RunConfig, task: Task, workdir: pathlib.Path) -> None:
  """Writes the name of the task's class, unless `run.task` describes it."""
  if hasattr(task, 'inner_optimizer'):
    disk.write_atomic(RunDir(workdir).own_optimizer, '')
  if run.task in built_in.TASKS and not built_in.is_instance(task, run.task):
    disk.write_atomic(RunDir(workdir).own_task, type(task).__name__)


def check_same(task: Task, workdir: pathlib.Path) -> None:
  """Raises UserError if the run in `workdir` trains another class of task."""
  name = _recorded(workdir)
  if name and name != type(task).__name__:
    problem = Problem(
      f'workdir={workdir}',
      f'a run of the task {name}',
      f'one of {type(task).__name__}',
      f'pass the {name} to diloco_jax.run to resume, or name another folder',
    )
    raise UserError([problem])


def remade(run: RunConfig, workdir: pathlib.Path) -> Task:
  """Returns a stored run's task. Raises UserError if only the caller has it."""
  if _recorded(workdir) == ParametersOnly.__name__:
    return ParametersOnly(tensor_list.read(workdir))
  check_not_needed(run, workdir)
  task: Task = assembly.make_task(run, workdir)
  return task


def check_not_needed(run: RunConfig, workdir: pathlib.Path) -> None:
  """Raises UserError if only the caller can supply the run's task."""
  if extensions.is_registered(run.task):
    what = f'task factory {run.task.partition(":")[2]}'
  elif name := _recorded(workdir):
    what = f'task object of the class {name}'
  else:
    return
  got = f'a run of your own {what}'
  fix = f'pass it, as in diloco_jax.load({str(workdir)!r}, task)'
  raise UserError([Problem(str(workdir), got, '', fix)])


def _recorded(workdir: pathlib.Path) -> str:
  path = RunDir(workdir).own_task
  return path.read_text('utf-8', 'replace') if path.exists() else ''
