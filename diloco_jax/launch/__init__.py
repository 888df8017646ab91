"""Who runs where: processes, threads; and the way in for other loops."""

from collections.abc import Callable, Sequence
import pathlib
from typing import Any

from diloco_jax.config.schema import RunConfig


def train(run: RunConfig, workdir: pathlib.Path) -> int:
  """`train` from the command line; returns the exit code."""
  from diloco_jax.launch.commands import train as train_lib

  return train_lib.train(run, workdir.absolute())


def serve(run: RunConfig, workdir: pathlib.Path, task: Any = None) -> int:
  """`syncer` from the command line; returns the exit code.

  Args:
    run: the configuration.
    workdir: the run folder.
    task: of which `init` alone is asked; None: the one that `run` names.
  """
  from diloco_jax.launch.commands import serve as serve_lib

  return serve_lib.serve(run, workdir.absolute(), task)


def join(
  address: str,
  token_file: pathlib.Path,
  *,
  index: int = -1,
  workdir: pathlib.Path | None = None,
  given: Sequence[tuple[str, str]] = (),
  task: Any = None,
  rank: int = 0,
  coordinator: str = '',
) -> int:
  """`island` from the command line; returns the exit code.

  For the arguments see `joining.join`.
  """
  from diloco_jax.launch.commands import join as join_lib

  return join_lib.join(
    address,
    token_file,
    index=index,
    workdir=workdir,
    given=given,
    rank=rank,
    coordinator=coordinator,
    task=task,
  )


def evaluate(
  address: str,
  token_file: pathlib.Path,
  *,
  workdir: pathlib.Path | None,
  given: Sequence[tuple[str, str]],
) -> int:
  """`evaluator` from the command line; returns the exit code."""
  from diloco_jax.launch.commands import join as join_lib

  return join_lib.evaluate(address, token_file, workdir=workdir, given=given)


def plan(run: RunConfig) -> int:
  """`plan` from the command line; returns the exit code."""
  from diloco_jax.launch.planner import report as report_lib

  return report_lib.main(run)


def report(workdir: pathlib.Path) -> int:
  """`report` from the command line; returns the exit code."""
  from diloco_jax.launch.commands import report as commands_report

  return commands_report.close_books(workdir.absolute())


def show(workdir: pathlib.Path, host: str, port: int) -> int:
  """`status` from the command line; returns when it is interrupted."""
  from diloco_jax.launch.commands import status

  return status.serve_folder(workdir, host, port)


def run(
  task: Any,
  config: Any,
  runtime: str = 'threads',
  workdir: pathlib.Path | str | None = None,
  during: Callable[[Any], None] | None = None,
) -> Any:
  """A whole run in this process; see `launch.results.RunResult`.

  Args:
    task: what is trained, see `tasks.base.Task`.
    config: a ConfigDict as in experiments/configs/, or a resolved one.
    runtime: `threads`, in real time; `virtual`, in simulated time and the same
      to the bit each time.
    workdir: of the run folder; None: a temporary one that is removed.
    during: called beside a run in threads, with a `launch.threads.ThreadRun`
      that can be asked for its step, and stop and start islands.

  Raises:
    ValueError: another runtime, or `during` in virtual time.
    UserError: a mistake in the configuration.
  """
  from diloco_jax import config as config_lib
  from diloco_jax.launch import threads
  from diloco_jax.launch import virtual

  runtimes = {
    'threads': threads.run_in_threads,
    'virtual': virtual.run_in_virtual_time,
  }
  if runtime not in runtimes:
    expected = ' or '.join(runtimes)
    raise ValueError(f'runtime {runtime!r}, expected {expected}')
  resolved = (
    config if isinstance(config, RunConfig) else config_lib.resolve(config)
  )
  folder = None if workdir is None else pathlib.Path(workdir)
  if during is None:
    return runtimes[runtime](task, resolved, folder)
  if runtime != 'threads':
    raise ValueError(f'during is for threads, not for {runtime}')
  return threads.run_in_threads(task, resolved, folder, during=during)
