"""`diloco_jax.run` with all islands in one program."""

import contextlib
import dataclasses
import pathlib

import jax
import numpy as np

from diloco_jax.cluster import monitoring
from diloco_jax.config import schema
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import report
from diloco_jax.runs.directory import results
from diloco_jax.runtimes import threads
from diloco_jax.runtimes.one_program import loop as loop_lib
from diloco_jax.runtimes.one_program import method
from diloco_jax.runtimes.one_program.hosts import Hosts
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs


def run_as_program(
  task: Task,
  run: schema.RunConfig,
  workdir: pathlib.Path | None,
  params: PyTree,
) -> results.RunResult:
  """Trains or resumes. After a signal, it saves and raises KeyboardInterrupt."""
  run = dataclasses.replace(
    run, launch=dataclasses.replace(run.launch, runtime=schema.ONE_PROGRAM)
  )
  method.check(run)
  if (count := max(run.mesh.processes, jax.process_count())) > 1:
    fix = 'several hosts need `diloco-jax train`'
    raise UserError([Problem('mesh.processes', str(count), '1', fix)])
  with contextlib.ExitStack() as stack:
    folder = stack.enter_context(prepare.or_temporary(workdir))
    prepared = prepare.in_threads(run, task, folder, params)
    stack.callback(prepared.lock.release)
    run = prepared.run
    if done := report.is_done(run, folder):
      logs.tell('complete', done)
      return results.stored(folder, threads.exported(run, task, folder))
    stack.enter_context(results.awaiting_room(folder))
    with monitoring.running(run, folder), results.reported(workdir):
      loop = loop_lib.Loop(run, task, Hosts(), folder)
      if loop.train() != loop_lib.COMPLETE:
        raise KeyboardInterrupt
      mean = jax.tree.map(lambda x: np.asarray(x).mean(0), loop.carry.params)
      return results.collect(
        folder, threads.exported(run, task, folder), [mean]
      )
