"""Runs a resolved config in this process, with options that only studies need."""

from collections.abc import Callable
import pathlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.directory.results import RunResult
from diloco_jax.runtimes import execution
from diloco_jax.runtimes.threads import runtime as threads
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.runtime import Virtual
from diloco_jax.tasks.base import Task


def run_in_virtual_time(
  task: Task,
  run: RunConfig,
  workdir: pathlib.Path | None = None,
  *,
  world_of: Callable[[Scenario], Scenario] = lambda calm: calm,
  evaluate: bool = True,
  evaluate_every: int = 0,
  params: PyTree = None,
) -> RunResult:
  """Trains in virtual time.

  Args:
    task: The task of all islands.
    run: The configuration.
    workdir: The run directory, or None for a temporary one.
    world_of: Adds delays and faults to the scenario that the configuration describes.
    evaluate: Whether to measure the held-out loss of the final model.
    evaluate_every: Replaces `metrics.eval_every_steps`.
    params: The initial parameters, in place of those of `task.init`.
  """
  runtime = Virtual(world_of, evaluate, evaluate_every)
  return execution.execute(
    runtime, run, task, workdir, execution.Call(), params
  )


def run_in_threads(
  task: Task,
  run: RunConfig,
  workdir: pathlib.Path | None = None,
  *,
  evaluate: bool = True,
  during: Callable[[threads.ThreadRun], None] | None = None,
  params: PyTree = None,
) -> RunResult:
  """Like `run_in_virtual_time`, in threads. `ThreadRun.train` calls `during`."""
  runtime = threads.Threads(evaluate, during)
  return execution.execute(
    runtime, run, task, workdir, execution.Call(), params
  )
