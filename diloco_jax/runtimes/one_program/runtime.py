"""The runtime in which all islands are one program."""

from collections.abc import Iterator
import contextlib
import dataclasses
import pathlib
import time

import jax
import numpy as np

from diloco_jax.config import one_program
from diloco_jax.config import schema
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import monitoring
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import report
from diloco_jax.runtimes import execution as execution_lib
from diloco_jax.runtimes.execution import Ending
from diloco_jax.runtimes.execution import Execution
from diloco_jax.runtimes.one_program import loop as loop_lib
from diloco_jax.runtimes.one_program.hosts import Hosts
from diloco_jax.tasks.base import Task
from diloco_jax.training import skipping

_PROGRESS_EVERY_S = 0.5


@dataclasses.dataclass
class OneProgram(execution_lib.Runtime):
  """Trains with `loop.Loop`, whose `train` gets `on_step` and `save_every`."""

  hosts: Hosts = dataclasses.field(default_factory=Hosts)
  on_step: loop_lib.OnStep = lambda *_: None
  save_every: int = 0

  name = schema.ONE_PROGRAM
  has_syncer = False
  failures = (skipping.DivergedError,)

  def open(
    self,
    run: schema.RunConfig,
    task: Task | None,
    folder: pathlib.Path,
    params: PyTree,
  ) -> prepare.Prepared:
    one_program.check(run)
    count = max(run.mesh.processes, jax.process_count())
    if task is not None and count > 1:
      fix = 'several hosts need `diloco-jax train`'
      raise UserError([Problem('mesh.processes', str(count), '1', fix)])
    return super().open(run, task, folder, params)

  def restore(self, execution: Execution) -> None:
    run, task, folder, *_ = execution
    if execution.is_command:  # Its progress must not see the abandoned steps.
      self._loop = loop_lib.Loop(run, task, self.hosts, folder)

  def train(self, execution: Execution) -> Ending:
    run, task, folder, *_ = execution
    if execution.is_command:
      with self._showing_progress(execution) as on_step:
        reason = self._loop.train(on_step, self.save_every)
      is_complete = reason == loop_lib.COMPLETE
      return Ending(report.OK if is_complete else report.INTERRUPTED)
    loop = loop_lib.Loop(run, task, self.hosts, folder)
    if loop.train() != loop_lib.COMPLETE:
      raise KeyboardInterrupt
    mean = jax.tree.map(lambda x: np.asarray(x).mean(0), loop.carry.params)
    return Ending(report.OK, execution_lib.exported(run, task, folder), [mean])

  @contextlib.contextmanager
  def _showing_progress(
    self, execution: Execution
  ) -> Iterator[loop_lib.OnStep]:
    _, progress = monitoring.follow(execution.run, execution.folder)
    due = 0.0

    def show(step: int, losses: list[float]) -> None:
      nonlocal due
      self.on_step(step, losses)
      if time.monotonic() >= due:
        progress.poll()
        due = time.monotonic() + _PROGRESS_EVERY_S

    progress.start()
    try:
      yield show
    finally:
      progress.stop()
