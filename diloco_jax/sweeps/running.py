"""Trains the runs of a sweep that are not finished yet."""

from collections.abc import (
  Callable,
  Collection,
  Iterable,
  Iterator,
  Mapping,
  Sequence,
)
from concurrent import futures
import contextlib
import functools
import itertools
import multiprocessing
import os
import pathlib
import queue
import shutil
import signal
import time
from typing import TYPE_CHECKING, Self, TypeVar

from diloco_jax import extensions
from diloco_jax.cluster import accelerators
from diloco_jax.config import reporting
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config import shipped
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.extensions import read_values
from diloco_jax.fs import deferred
from diloco_jax.fs import disk
from diloco_jax.migrations.settings import Migrated
from diloco_jax.run_dir import RunDir
from diloco_jax.sweeps import buckets
from diloco_jax.sweeps import design
from diloco_jax.sweeps import reuse
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import summary

if TYPE_CHECKING:
  from diloco_jax.sweeps.inputs import Inputs

Factory = Callable[[RunConfig], Task]
_STARTS_AGAIN = 'starts again, and its checkpoints are deleted'
_first_sigint_handler = functools.cache(lambda: signal.getsignal(signal.SIGINT))
_Item = TypeVar('_Item')
_Result = TypeVar('_Result')


def _prepared(
  task: Task | Factory | None, run: design.Run, folder: pathlib.Path
) -> tuple[RunConfig, Task, 'Inputs']:
  """Returns a run's configuration, its task and its inputs."""
  from diloco_jax import config as config_lib
  from diloco_jax.runs import assembly
  from diloco_jax.runs.assembly import jax_context
  from diloco_jax.runs.assembly import settling
  from diloco_jax.runs.assembly import user_objects
  from diloco_jax.sweeps import inputs

  before = {}
  if task is None:
    resolved = config_lib.resolve(run.config)
    if extensions.is_path(resolved.task):
      factory = extensions.load(
        'task', resolved.task, extensions.PARAMETERS['task']
      )
      before = read_values.of('task', factory)
    resolved = settling.settled(resolved, None)
    made = assembly.make_task(resolved)
  else:
    if user_objects.is_factory(task):
      before = read_values.of('task', task)
    made, resolved = user_objects.resolve(task, run.config, {}, None)
  with contextlib.suppress(UserError, OSError):  # It may hold no run.
    resolved = resume.with_recorded(resolved, serialization.load(folder))
    made = user_objects.with_reader_of(resolved, made)
  is_portable = bool(buckets.url_of_run(folder))
  with jax_context.without_mesh(made, resolved):
    found = inputs.Inputs(resolved, made, task is not None, before, is_portable)
  return resolved, made, found


def _has_result(folder: pathlib.Path) -> bool:
  status = summary.stored_value(folder, 'status')
  return status in (summary.OK, summary.UNFINISHED)


def divergence(folder: pathlib.Path) -> str:
  """Returns the error of a run that has diverged, or ''."""
  try:
    return RunDir(folder).diverged.read_text('utf-8')
  except FileNotFoundError:
    return ''


def _clear(folder: pathlib.Path) -> None:
  """Moves a finished run aside, and deletes what an unfinished one has left."""
  if _has_result(folder):
    move_aside(folder)
  elif buckets.url_of_run(folder):
    buckets.remove(folder)
  else:
    shutil.rmtree(folder, ignore_errors=True)


def move_aside(folder: pathlib.Path) -> None:
  if buckets.url_of_run(folder):
    aside = buckets.remove(folder, keeps_copy=True)
  else:
    replaced = folder.parent.with_name(buckets.REPLACED)
    replaced.mkdir(exist_ok=True)
    names = (replaced / f'{folder.name}_{k}' for k in itertools.count(1))
    aside = str(shutil.move(folder, next(x for x in names if not x.exists())))
  logs.tell('sweep', f'the earlier run was moved to {aside}')


def unfinished(runs: Iterable[design.Run], root: pathlib.Path) -> set[str]:
  """Returns the folders of the runs that have no result."""
  return {x.folder for x in runs if not _has_result(root / x.folder)}


def _tell_of_change(run: design.Run, what: str, parts: Iterable[str]) -> None:
  # The other parts are more specific than the task's factory.
  part = min(parts, key=lambda x: x.startswith('task'))
  logs.tell('sweep', f'{run.arm}, seed {run.seed}, {what}: {part} has changed')


def _can_resume(folder: pathlib.Path, run: design.Run, now: 'Inputs') -> bool:
  """Returns whether a run was interrupted or killed, and has the same inputs."""
  from diloco_jax.runs.directory import virtual_runs
  from diloco_jax.sweeps import inputs

  try:
    has_failed = summary.stored_value(folder, 'status') == summary.FAILED
    if has_failed or not virtual_runs.is_unfinished(folder):
      return False
    if inputs.recorded(folder) is None:
      return False
    changed = now.changed(folder, inputs.state_of(folder.parent))
  except (UserError, OSError, ValueError):  # What it has left is damaged.
    return False
  if changed:
    _tell_of_change(run, _STARTS_AGAIN, changed)
  return not changed


def _delete_models(folder: pathlib.Path) -> None:
  own = RunDir(folder)
  for path in (
    own.model, own.best, own.model_state, own.island_state, own.frozen,
    own.milestones, own.outer, own.branch_model, own.branch_outer,
  ):  # fmt: skip
    deferred.delete(path)


def _run(
  folder: pathlib.Path, run: RunConfig, task: Task, inputs: 'Inputs'
) -> None:
  from diloco_jax.runtimes import running
  from diloco_jax.storage import arrays
  from diloco_jax.syncer import store
  from diloco_jax.training.skipping import DivergedError

  deferred.delete(RunDir(folder).diverged)
  inputs.record(folder)
  try:
    result = running.run(task, run, run.launch.runtime, folder)
    found = result.summary
    if found['status'] == summary.OK and found['eval_loss'] is None:
      # The next call then tries it again.
      deferred.delete(RunDir(folder).summary)
      text = 'its evaluation failed, so it has no held-out loss'
      if found['evaluated_step'] == found['global_step']:
        raise DivergedError(f'{text} that is finite; the model has diverged')
      raise RuntimeError(text)
  except KeyboardInterrupt:
    inputs.record(folder)  # This adds the variables that the run has changed.
    raise
  except (DivergedError, store.NotFiniteError, arrays.NotFiniteError) as error:
    inputs.record(folder)
    disk.write_atomic(RunDir(folder).diverged, extensions.describe_error(error))
    raise


class _SpreadError(Exception):
  """A run cannot step or evaluate on more devices than its config gives it."""


def _is_current(folder: pathlib.Path, now: 'Inputs') -> bool:
  """Returns whether a run has a result with these inputs."""
  from diloco_jax.sweeps import inputs

  with contextlib.suppress(OSError, ValueError):
    if _has_result(folder) and inputs.recorded(folder) is not None:
      return not now.changed(folder, inputs.state_of(folder.parent))
  return False


def _train(
  root: pathlib.Path,
  task: Task | Factory | None,
  run: design.Run,
  keeps_models: bool = True,
) -> None:
  import jax

  from diloco_jax.host import compile_cache
  from diloco_jax.host import shared_cache
  from diloco_jax.runs.directory import virtual_runs

  def attempt(chosen: RunConfig, *, may_fall_back: bool = False) -> None:
    with buckets.training(folder) as local:
      try:
        _run(local, chosen, made, inputs)
        inputs.record(local)
      except Exception as error:
        has_trained = summary.stored_value(local, 'tokens_trained')
        if may_fall_back and not (has_trained or divergence(local)):
          raise _SpreadError(extensions.describe_error(error)) from error
        raise
      finally:
        if not keeps_models and (_has_result(local) or divergence(local)):
          _delete_models(local)

  folder = root / run.folder
  cache = shared_cache.folder() or RunDir(root.parent).cache
  with compile_cache.using(cache, keeps_small=True):
    resolved, made, inputs = _prepared(task, run, folder)
    if _is_current(folder, inputs):
      return  # An error has kept `pending` from seeing that it is finished.
    if _can_resume(folder, run, inputs):
      size = serialization.load(folder).mesh.data
      try:
        attempt(design.with_data_axis(resolved, size))
        return
      except virtual_runs.EditedError:
        # Unlike `inputs`, a resume compares the gradients.
        _tell_of_change(run, _STARTS_AGAIN, ['its loss or optimizer'])
    _clear(folder)
    if resolved.migrated != Migrated():  # The new run keeps nothing of it.
      resolved, made, inputs = _prepared(task, run, folder)
    spread = design.on_all_devices(run, resolved)
    try:
      attempt(
        spread, may_fall_back=spread != resolved and jax.device_count() > 1
      )
    except _SpreadError as error:
      text = f'{run.arm} keeps mesh.data={resolved.mesh.data}, because it fails'
      logs.tell('sweep', f'{text} on all devices: {error}')
      _clear(folder)
      resolved, made, inputs = _prepared(task, run, folder)
      attempt(resolved)


@reporting.each_warning_once()
def _train_apart(
  root: pathlib.Path,
  task: Task | Factory | None,
  run: design.Run,
  keeps_models: bool = True,
) -> bool:
  """Like `_train`. Returns whether the next run would find the process unchanged."""
  from diloco_jax import config as config_lib
  from diloco_jax.sweeps import inputs

  is_unchanged = inputs.watch_process(config_lib.resolve(run.config))
  _train(root, task, run, keeps_models)
  return is_unchanged()


def _is_finished(
  root: pathlib.Path,
  task: Task | Factory | None,
  run: design.Run,
  state: Collection[str],
  reused: dict[str, str],
) -> bool:
  """Returns whether a run that has ended had today's data and code."""
  from diloco_jax.runs.assembly import jax_context
  from diloco_jax.sweeps import inputs

  folder = root / run.folder
  try:
    if inputs.recorded(folder) is None:
      return bool(serialization.load(folder).migrated.may_lack_sweep_inputs)
    resolved, made, now = _prepared(task, run, folder)
    with jax_context.without_mesh(made, resolved):
      changed = now.changed(folder, state)
  except Exception:  # Training it again reports the cause.
    return False
  if changed:
    _tell_of_change(run, 'runs again', changed)
  elif inputs.has_user_code(resolved, made):
    reused[run.folder] = reuse.describe(folder, now.exempt)
  return not changed


def _attempt(
  work: Callable[[_Item], _Result], item: _Item
) -> tuple[_Result | None, str]:
  try:
    return work(item), ''
  except Exception as error:  # The other items go on.
    return None, extensions.describe_error(error)


def _start_job(variables: Mapping[str, str]) -> None:
  os.environ.update(variables)


def _attempt_apart(
  work: Callable[[_Item], _Result], item: _Item, cores: Sequence[int]
) -> tuple[_Result | None, str]:
  """Like `_attempt`. SIGTERM lets the run save, and then ends only this process."""
  if cores:
    os.sched_setaffinity(0, cores)
  from diloco_jax.runtimes.roles import process  # JAX must see those cores.

  signal.signal(signal.SIGINT, _first_sigint_handler())
  try:
    return _attempt(work, item)
  except KeyboardInterrupt:
    if signal.SIGTERM in process.received:
      os._exit(128 + signal.SIGTERM)
    raise
  finally:  # Ctrl-C also reaches an idle process, which the sweep then ends.
    signal.signal(signal.SIGINT, signal.SIG_IGN)


class JobProcesses:
  """Keeps the processes of idle jobs for further runs, until its block ends."""

  def __init__(self) -> None:
    # A job's index and the number of jobs decide its cores and GPUs.
    self._idle: dict[tuple[int, int], tuple[futures.Executor, object]] = {}

  def __enter__(self) -> Self:
    return self

  def __exit__(self, *_: object) -> None:
    while self._idle:
      self._idle.popitem()[1][0].shutdown()


def attempts(
  work: Callable[[_Item], _Result],
  items: Sequence[_Item],
  jobs: int,
  processes: JobProcesses | None = None,
  kind: Callable[[_Item], object] = lambda _: None,
) -> Iterator[tuple[_Item, _Result | None, str]]:
  """Yields each item with its result and its error or '', as they finish.

  With several jobs, each item has a process, cores and GPUs of its own, so that
  not even a crash affects the others. If its result is True, `processes` keeps
  that process for the job's next item of the same `kind`.
  """
  if jobs == 1:
    yield from ((x, *_attempt(work, x)) for x in items)
    return
  cores = sorted(getattr(os, 'sched_getaffinity', lambda _: ())(0))
  environments = [accelerators.job_environment(k, jobs) for k in range(jobs)]
  idle = processes._idle if processes else {}
  free: queue.SimpleQueue[int] = queue.SimpleQueue()
  for k in range(jobs):
    free.put(k)

  def process_of(job: int, item: _Item) -> futures.Executor:
    if (job, jobs) in idle:
      process, served = idle.pop((job, jobs))
      with contextlib.suppress(futures.BrokenExecutor):
        process.submit(os.getpid).result()  # It may have been killed meanwhile.
        if served == kind(item):
          return process
      process.shutdown()
    context = multiprocessing.get_context('spawn')
    return futures.ProcessPoolExecutor(
      1, context, _start_job, (environments[job],)
    )

  def apart(item: _Item) -> tuple[_Item, _Result | None, str]:
    own = free.get()
    try:
      with contextlib.ExitStack() as stack:
        process = stack.enter_context(process_of(own, item))
        result, error = process.submit(
          _attempt_apart, work, item, cores[own::jobs]
        ).result()
        if processes and result is True:
          idle[own, jobs] = process, kind(item)
          stack.pop_all()
        return item, result, error
    except futures.BrokenExecutor:
      return item, None, 'its process was killed, perhaps for lack of memory'
    finally:
      free.put(own)

  threads = futures.ThreadPoolExecutor(jobs)
  try:
    for done in futures.as_completed([threads.submit(apart, x) for x in items]):
      yield done.result()
  finally:
    threads.shutdown(cancel_futures=True)


def pending(
  runs: Sequence[design.Run],
  root: pathlib.Path,
  jobs: int,
  task: Task | Factory | None,
  reused: dict[str, str],
  *,
  retries: bool = True,
) -> list[design.Run]:
  """Returns the distinct runs that must train. `retries` applies to diverged ones."""
  from diloco_jax.sweeps import inputs

  distinct = {x.folder: x for x in runs}
  ended = {
    x
    for x in distinct
    if _has_result(root / x) or (not retries and divergence(root / x))
  }
  state = inputs.state_of(root) if ended else set()
  with accelerators.least_memory() if jobs > 1 else contextlib.nullcontext():
    return [
      x
      for name, x in distinct.items()
      if not (name in ended and _is_finished(root, task, x, state, reused))
    ]


def _modules(run: design.Run) -> set[str]:
  """Returns the user's modules, whose import may change a process for good."""
  return {x.partition(':')[0] for x in user_code.named(run.config).values()}


def train(
  runs: Sequence[design.Run],
  root: pathlib.Path,
  jobs: int,
  task: Task | Factory | None,
  processes: JobProcesses,
  keeps_models: bool = True,
) -> Iterator[tuple[design.Run, str]]:
  """Trains runs, and yields each with its error or '' as it ends."""
  if jobs > 1:
    runs = [x._replace(config=shipped.without_formulas(x.config)) for x in runs]
  work = functools.partial(
    _train_apart if jobs > 1 else _train, root, task, keeps_models=keeps_models
  )
  for run, _, error in attempts(work, runs, jobs, processes, _modules):
    yield run, error


def outcome(folder: pathlib.Path, error: str) -> str:
  """Describes how a run has ended, for a line of progress."""
  if error:
    return f'failed: {error}'
  loss = summary.stored_value(folder, 'eval_loss')
  return 'finished' if loss is None else f'held-out loss {loss:.4f}'


def train_all(
  runs: Sequence[design.Run],
  root: pathlib.Path,
  jobs: int,
  task: Task | Factory | None,
  kind: str = 'runs',
  reused: dict[str, str] | None = None,
  processes: JobProcesses | None = None,
) -> dict[str, str]:
  """Trains in `root`, and returns the error of each failed run by its folder.

  `reused` receives `reuse.describe` of each finished run with the user's code.
  With `processes`, the jobs' processes also serve the caller's next call.
  """
  if processes is None:
    with JobProcesses() as own:
      return train_all(runs, root, jobs, task, kind, reused, own)
  todo = pending(runs, root, jobs, task, {} if reused is None else reused)
  total = len({x.folder for x in runs})
  logs.tell('sweep', f'{total - len(todo)} of {total} {kind} are finished')
  errors, began = {}, time.monotonic()
  results = train(todo, root, jobs, task, processes)
  for count, (run, error) in enumerate(results, 1):
    if error:
      errors[run.folder] = error
    left_s = (time.monotonic() - began) / count * (len(todo) - count)
    logs.tell(
      'sweep',
      f'[{count}/{len(todo)}, about {left_s / 60:.0f} min left] {run.arm}, '
      f'seed {run.seed}: {outcome(root / run.folder, error)}',
    )
  return errors
