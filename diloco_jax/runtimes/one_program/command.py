"""`train` with `launch.runtime=one_program`, in each of its processes."""

from collections.abc import Callable
import contextlib
import pathlib

import jax

from diloco_jax.bucket import writing
from diloco_jax.config import serialization
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import compile_cache
from diloco_jax.host.fs import locations
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import multihost
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import report
from diloco_jax.runtimes import execution as execution_lib
from diloco_jax.runtimes.execution import Execution
from diloco_jax.runtimes.one_program import hosts as hosts_lib
from diloco_jax.runtimes.one_program import interrupts
from diloco_jax.runtimes.one_program import loop as loop_lib
from diloco_jax.runtimes.one_program import runtime as entry
from diloco_jax.status import serving as status_lib
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import platforms

# Returns the config, given the run directory if this process can see it.
Resolve = Callable[[pathlib.Path | None], RunConfig]


def _agree(hosts: hosts_lib.Hosts, task: Task, done: str) -> str:
  """Compares the hosts' data, and returns the first one's `report.is_done`."""
  if not hosts.is_alone:
    with hosts.failing_together():
      data = Reader(task).description
    text = f'{data.rows:,} rows with the digest {data.key}' if data else ''
    hosts.require_same('the data', text, 'give every host the same files')
  return hosts.share(done)


class _First(entry.OneProgram):
  """The first process, which prepares the run and tells `_follow` about it."""

  def open(
    self,
    run: RunConfig,
    task: Task | None,
    folder: pathlib.Path,
    params: PyTree,
  ) -> prepare.Prepared:
    hosts = self.hosts
    with hosts.failing_together():
      prepared = super().open(run, task, folder, params)
    hosts.share(serialization.to_json(prepared.run))
    self._is_visible = hosts.is_alone or hosts.visible(folder) is not None
    with hosts.failing_together():
      pass  # The others prepare their data.
    _agree(hosts, prepared.task, report.is_done(prepared.run, folder))
    return prepared

  def cache(self, execution: Execution) -> pathlib.Path | None:
    # A process that alone finds a program in its cache could block the others.
    return super().cache(execution) if self._is_visible else None


def _follow(resolve: Resolve, runtime: entry.OneProgram) -> None:
  """Trains in any process but the first, which alone writes the run directory."""
  hosts = runtime.hosts
  with hosts.failing_together():
    pass  # The first one prepares the run.
  text, folder = hosts.share(''), hosts.visible(None)
  with hosts.failing_together():
    resolve(folder)  # A process imports only code that its own config names.
    run = serialization.from_json(text)
    user_code.load(user_code.named(run))
    task = assembly.make_task(run)
    preparation.prepare(task)
  done = _agree(hosts, task, '')
  process.choose_log(run, 'launcher', jax.process_index())
  if done:
    logs.tell('complete', done)
    return
  with compile_cache.using(folder and RunDir(folder).own_cache):
    loop = loop_lib.Loop(run, task, hosts, folder)
    logs.tell('began', 'training; process 0 shows the progress')
    try:
      loop.train(runtime.on_step, runtime.save_every)
    except runtime.failures as error:
      logs.tell(logs.FAILED, str(error))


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
  command = execution_lib.Command(lambda x: status_lib.serving(x.run, x.folder))
  with process.ending_at_once(), interrupts.joined(seat) as hosts:
    hosts.require_same('the flags', flags, 'run the same command on every host')
    runtime = _First(hosts, on_step, save_every)
    code = 0  # All processes return the first one's.
    with contextlib.ExitStack() as stack:
      with hosts.failing_together():
        if hosts.is_first:
          folder = stack.enter_context(writing.staged(workdir)).absolute()
          run = resolve(folder)
      if hosts.is_first:
        code = execution_lib.execute(runtime, run, None, folder, command)
      else:
        _follow(resolve, runtime)
    # JAX would not wait long enough for a last upload.
    return hosts.share(code)
