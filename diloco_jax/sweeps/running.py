"""Trains the runs of a sweep that are not finished yet."""

from collections.abc import (
  Callable,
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
import threading
import time
from typing import TYPE_CHECKING, Self

from diloco_jax.config import serialization
from diloco_jax.config import shipped
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.host import extensions
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.sweeps import buckets
from diloco_jax.sweeps import design
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import summary

if TYPE_CHECKING:
  from diloco_jax.sweeps.reuse import Reuse

Factory = Callable[[RunConfig], Task]
_first_sigint_handler = functools.cache(lambda: signal.getsignal(signal.SIGINT))


def _has_result(folder: pathlib.Path) -> bool:
  status = summary.stored(folder).get('status')
  return status in (summary.OK, summary.UNFINISHED)


def divergence(folder: pathlib.Path) -> str:
  """Returns the error of a run that has diverged, or ''."""
  try:
    return RunDir(folder).diverged.read_text('utf-8')
  except FileNotFoundError:
    return ''


def _delete(folder: pathlib.Path) -> None:
  if buckets.url_of_run(folder):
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


def _can_resume(folder: pathlib.Path) -> bool:
  """Returns whether a run was interrupted or has failed, other than by diverging."""
  from diloco_jax.runs.directory import virtual_runs

  try:
    return virtual_runs.is_unfinished(folder) and not divergence(folder)
  except (UserError, OSError, ValueError):  # What it has left is damaged.
    return False


def delete_models(folder: pathlib.Path) -> None:
  own = RunDir(folder)
  for path in (
    own.model, own.best, own.model_state, own.island_state, own.frozen,
    own.milestones, own.outer, own.branch_model, own.branch_outer,
  ):  # fmt: skip
    deferred.delete(path)


def _run(
  folder: pathlib.Path, run: RunConfig, task: Task, keeps_models: bool
) -> None:
  from diloco_jax.runtimes import execution
  from diloco_jax.runtimes import running
  from diloco_jax.storage import arrays
  from diloco_jax.syncer import store
  from diloco_jax.training import skipping
  from diloco_jax.training.skipping import DivergedError

  deferred.delete(RunDir(folder).diverged)
  try:
    caller = execution.Summary(is_trial=not keeps_models)
    omitted = () if keeps_models else ('algorithm', 'departure', skipping.EVENT)
    with logs.omitting(*omitted):
      found = running.run_for(caller, task, run, run.launch.runtime, folder)
    if found['status'] == summary.OK and found['eval_loss'] is None:
      # The next call then tries it again.
      deferred.delete(RunDir(folder).summary)
      text = 'its evaluation failed, so it has no held-out loss'
      if found['evaluated_step'] == found['global_step']:
        raise DivergedError(f'{text} that is finite; the model has diverged')
      raise RuntimeError(text)
  except (DivergedError, store.NotFiniteError, arrays.NotFiniteError) as error:
    disk.write_atomic(RunDir(folder).diverged, extensions.describe_error(error))
    raise


class _SpreadError(Exception):
  """A run cannot step or evaluate on more devices than its config gives it."""


def _train(
  root: pathlib.Path,
  task: Task | Factory | None,
  run: design.Run,
  keeps_models: bool = True,
) -> None:
  import jax

  from diloco_jax.host import compile_cache
  from diloco_jax.host import shared_cache
  from diloco_jax.runs.assembly import jax_context
  from diloco_jax.sweeps import comparable
  from diloco_jax.sweeps import reuse

  def attempt(chosen: RunConfig, *, may_fall_back: bool = False) -> None:
    with buckets.training(folder) as local:
      try:
        _run(local, comparable.like_stored(chosen, root), made, keeps_models)
      except Exception as error:
        has_trained = summary.stored(local).get('tokens_trained')
        if may_fall_back and not (has_trained or divergence(local)):
          raise _SpreadError(extensions.describe_error(error)) from error
        raise
      finally:
        if not keeps_models and (_has_result(local) or divergence(local)):
          delete_models(local)

  folder = root / run.folder
  with compile_cache.using(shared_cache.folder()):
    jax_context.forget_traces(task, run.config)
    if _can_resume(folder):
      stored = serialization.load(folder)
      resolved, made = reuse.prepared(task, run, stored)
      attempt(design.with_data_axis(resolved, stored.mesh.data))
      return
    resolved, made = reuse.prepared(task, run)
    if RunDir(folder).syncer_tape.exists():
      move_aside(folder)
    spread = design.on_all_devices(run, resolved)
    try:
      attempt(
        spread, may_fall_back=spread != resolved and jax.device_count() > 1
      )
    except _SpreadError as error:
      text = f'{run.arm} keeps mesh.data={resolved.mesh.data}, because it fails'
      logs.tell('sweep', f'{text} on all devices: {error}')
      _delete(folder)  # It has taken no step.
      resolved, made = reuse.prepared(task, run)
      attempt(resolved)


@logs.each_warning_once()
def _train_apart(
  root: pathlib.Path,
  task: Task | Factory | None,
  run: design.Run,
  keeps_models: bool = True,
) -> bool:
  """Like `_train`. Returns whether the process may serve another run."""
  _train(root, task, run, keeps_models)
  return not user_code.named(run.config)


def _attempt[Item, Result](
  work: Callable[[Item], Result], item: Item
) -> tuple[Result | None, str]:
  try:
    return work(item), ''
  except Exception as error:  # The other items go on.
    return None, extensions.describe_error(error)


def start_job(variables: Mapping[str, str]) -> None:
  """Sets a child process's variables, and makes it end with its parent."""
  os.environ.update(variables)
  threading.Thread(target=_end_with_parent, daemon=True).start()


def _end_with_parent() -> None:
  """However the sweep's process ends, a job then saves its run and exits."""
  if parent := multiprocessing.parent_process():
    parent.join()
    os.kill(os.getpid(), signal.SIGTERM)


def _attempt_apart[Item, Result](
  work: Callable[[Item], Result], item: Item, cores: Sequence[int]
) -> tuple[Result | None, str]:
  """Like `_attempt`. SIGTERM lets the run save, and then ends only this process."""
  if cores:
    os.sched_setaffinity(0, cores)
  from diloco_jax.roles import process  # JAX must see those cores.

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
    self._idle: dict[tuple[int, int], futures.Executor] = {}
    # Later, the idle processes would hide how much GPU memory is free.
    self.environments = functools.cache(accelerators.job_environments)

  def __enter__(self) -> Self:
    return self

  def __exit__(self, *_: object) -> None:
    while self._idle:
      self._idle.popitem()[1].shutdown()


def attempts[Item, Result](
  work: Callable[[Item], Result],
  items: Sequence[Item],
  jobs: int,
  processes: JobProcesses | None = None,
  needs_new: Callable[[Item], object] = lambda _: False,
) -> Iterator[tuple[Item, Result | None, str]]:
  """Yields each item with its result and its error or '', as they finish.

  With several jobs, each item has a process, cores and GPUs of its own, so that
  not even a crash affects the others. If its result is True, `processes` keeps
  that process for the job's next item, unless that one `needs_new`.
  """
  if jobs == 1:
    yield from ((x, *_attempt(work, x)) for x in items)
    return
  cores = sorted(getattr(os, 'sched_getaffinity', lambda _: ())(0))
  environments = (processes or JobProcesses()).environments(jobs)
  idle = processes._idle if processes else {}
  free: queue.SimpleQueue[int] = queue.SimpleQueue()
  for k in range(jobs):
    free.put(k)

  def process_of(job: int, item: Item) -> futures.Executor:
    if (job, jobs) in idle:
      process = idle.pop((job, jobs))
      with contextlib.suppress(futures.BrokenExecutor):
        process.submit(os.getpid).result()  # It may have been killed meanwhile.
        if not needs_new(item):
          return process
      process.shutdown()
    context = multiprocessing.get_context('spawn')
    return futures.ProcessPoolExecutor(
      1, context, start_job, (environments[job],)
    )

  def apart(item: Item) -> tuple[Item, Result | None, str]:
    own = free.get()
    try:
      with contextlib.ExitStack() as stack:
        process = stack.enter_context(process_of(own, item))
        result, error = process.submit(
          _attempt_apart, work, item, cores[own::jobs]
        ).result()
        if processes and result is True:
          idle[own, jobs] = process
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
  reuse: 'Reuse',
  *,
  retries: bool = True,
) -> list[design.Run]:
  """Returns the distinct runs that must train, and moves those of other work aside.

  `retries` applies to diverged runs.

  Raises:
    UserError: A stored run cannot be verified. Nothing has then been changed.
  """
  distinct = {x.folder: x for x in runs}
  ended = {
    x
    for x in distinct
    if _has_result(root / x) or (not retries and divergence(root / x))
  }
  with accelerators.least_memory() if jobs > 1 else contextlib.nullcontext():
    objections = {
      name: reuse.objection(task, run, root / name, has_ended=name in ended)
      for name, run in distinct.items()
      if name not in reuse.current
      and (name in ended or _can_resume(root / name))
    }
    for name in objections:
      reuse.record(task, distinct[name], root / name)
    for name, run in distinct.items():
      if (name not in ended or objections.get(name)) and not run.is_added:
        reuse.warn_if_unverifiable(task, run)
  for name, objection in objections.items():
    if objection:
      run = distinct[name]
      text = f'{run.arm}, seed {run.seed}, runs again, because {objection}'
      logs.tell('sweep', text)
      move_aside(root / name)
      ended.discard(name)
  reuse.current.update(distinct)
  return [x for name, x in distinct.items() if name not in ended]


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
  for run, _, error in attempts(
    work, runs, jobs, processes, lambda x: user_code.named(x.config)
  ):
    yield run, error


def outcome(folder: pathlib.Path, error: str) -> str:
  """Describes how a run has ended, for a line of progress."""
  if error:
    return f'failed: {error}'
  loss = summary.stored(folder).get('eval_loss')
  return 'finished' if loss is None else f'held-out loss {loss:.4f}'


def train_all(
  runs: Sequence[design.Run],
  root: pathlib.Path,
  jobs: int,
  task: Task | Factory | None,
  kind: str,
  reuse: 'Reuse',
  processes: JobProcesses,
) -> dict[str, str]:
  """Trains in `root`, and returns the error of each failed run by its folder.

  What `reuse` and `processes` hold also serves the caller's next call.
  """
  todo = pending(runs, root, jobs, task, reuse)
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
