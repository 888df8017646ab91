"""`train` with `launch.runtime=one_program`, in each of its processes."""

from collections.abc import Callable, Iterator
import contextlib
import pathlib
import time
from typing import NamedTuple

import jax

from diloco_jax.bucket import writing
from diloco_jax.cluster import monitoring
from diloco_jax.cluster import platforms
from diloco_jax.commands import status as status_lib
from diloco_jax.commands import train as train_lib
from diloco_jax.config import serialization
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.fs import deferred
from diloco_jax.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import report
from diloco_jax.runtimes.one_program import hosts as hosts_lib
from diloco_jax.runtimes.one_program import interrupts
from diloco_jax.runtimes.one_program import loop as loop_lib
from diloco_jax.runtimes.one_program import method
from diloco_jax.runtimes.roles import multihost
from diloco_jax.runtimes.roles import process
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import skipping

# Returns the config, given the run directory if this process can see it.
Resolve = Callable[[pathlib.Path | None], RunConfig]

_PROGRESS_EVERY_S = 0.5


class _Opened(NamedTuple):
  run: RunConfig
  task: Task
  folder: pathlib.Path | None


def _open(
  resolve: Resolve,
  workdir: locations.Location,
  hosts: hosts_lib.Hosts,
  stack: contextlib.ExitStack,
) -> _Opened:
  """The first process prepares the run, and the others then prepare their data."""
  folder, text = None, ''
  with hosts.failing_together():
    if hosts.is_first:
      folder = stack.enter_context(writing.staged(workdir)).absolute()
      run = resolve(folder)
      method.check(run)
      prepared = prepare.prepare(run, folder)
      stack.callback(prepared.lock.release)
      run, task = prepared.run, prepared.task
      text = serialization.to_json(run)
  if hosts.is_alone:
    return _Opened(run, task, folder)
  text, folder = hosts.share(text), hosts.visible(folder) or folder
  with hosts.failing_together():
    if not hosts.is_first:
      resolve(folder)  # A process imports only code that its own config names.
      run = serialization.from_json(text)
      user_code.load(user_code.named(run))
      task = assembly.make_task(run)
      preparation.prepare(task)
    data = Reader(task).description
  described = f'{data.rows:,} rows with the digest {data.key}' if data else ''
  hosts.require_same('the data', described, 'give every host the same files')
  return _Opened(run, task, folder)


@contextlib.contextmanager
def _showing_progress(
  run: RunConfig, folder: pathlib.Path, on_step: loop_lib.OnStep
) -> Iterator[loop_lib.OnStep]:
  _, progress = train_lib.follow(run, folder)
  due = 0.0

  def show(step: int, losses: list[float]) -> None:
    nonlocal due
    on_step(step, losses)
    if time.monotonic() >= due:
      progress.poll()
      due = time.monotonic() + _PROGRESS_EVERY_S

  progress.start()
  try:
    yield show
  finally:
    progress.stop()


def _status(
  loop: loop_lib.Loop, on_step: loop_lib.OnStep, save_every: int
) -> str:
  try:
    reason = loop.train(on_step, save_every)
  except skipping.DivergedError as error:
    logs.tell(logs.FAILED, str(error))
    return report.FAILED
  return report.OK if reason == loop_lib.COMPLETE else report.INTERRUPTED


def _train(
  opened: _Opened,
  hosts: hosts_lib.Hosts,
  on_step: loop_lib.OnStep,
  save_every: int,
) -> int:
  run, task, folder = opened
  process.choose_log(run, 'launcher', jax.process_index())
  own = folder if hosts.is_first else None
  if done := hosts.share(own and report.is_done(run, own)):
    logs.tell('complete', done)
    return report.EXIT_CODES[report.OK]
  # A process that alone finds a program in its cache could block the others.
  if all(hosts.gather(folder is not None)) and folder:
    train_lib.cache_programs(run, folder)
  loop = loop_lib.Loop(run, task, hosts, folder)
  if own is None:
    logs.tell('began', 'training; process 0 shows the progress')
    return report.EXIT_CODES[_status(loop, on_step, save_every)]
  deferred.delete(RunDir(own).summary)  # It would mark the run as complete.
  with monitoring.running(run, own), status_lib.serving(run, own):
    try:
      with _showing_progress(run, own, on_step) as show:
        status = _status(loop, show, save_every)
    except Exception:
      with contextlib.suppress(Exception):  # It must not hide the cause.
        report.close_books(own, report.FAILED)
      raise
    return report.close_books(own, status)


def train(
  resolve: Resolve,
  workdir: locations.Location,
  seat: multihost.Seat,
  *,
  flags: str = '',
  save_every: int = 0,
  on_step: loop_lib.OnStep = lambda *_: None,
) -> int:
  """Trains, and returns the exit code. It needs the main thread.

  Args:
    resolve: Returns the configuration.
    workdir: The run directory or its URL, which the first process writes.
    seat: The place of this process.
    flags: The settings on the command line, which all processes must share.
    save_every: Steps between checkpoints, in place of `checkpoint.every_s`.
    on_step: Is called after each step.
  """
  platforms.warn_of_missing_extras()
  with process.ending_at_once(), interrupts.joined(seat) as hosts:
    hosts.require_same('the flags', flags, 'run the same command on every host')
    with contextlib.ExitStack() as stack:
      code = _train(
        _open(resolve, workdir, hosts, stack), hosts, on_step, save_every
      )
    return hosts.share(
      code
    )  # JAX would not wait long enough for a last upload.
