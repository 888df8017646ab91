"""Decides which stored runs of a sweep are of the work that a call asks for."""

import pathlib

from diloco_jax import config as config_lib
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import compile_cache
from diloco_jax.host import extensions
from diloco_jax.host import shared_cache
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import jax_context
from diloco_jax.runs.assembly import settling
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity.work import Work
from diloco_jax.sweeps import design
from diloco_jax.tasks.base import Task

AnyTask = Task | user_objects.TaskFactory | None


def prepared(
  task: AnyTask, run: design.Run, stored: RunConfig | None = None
) -> tuple[RunConfig, Task]:
  """Returns a run's configuration and its task, as they continue a stored run."""
  if task is None:
    resolved = settling.settled(config_lib.resolve(run.config), None)
    made = assembly.make_task(resolved)
  else:
    made, resolved = user_objects.resolve(task, run.config, {}, None)
  if stored is None:
    return resolved, made
  resolved = resume.with_recorded(resolved, stored)
  return resolved, user_objects.with_reader_of(resolved, made)


class Reuse:
  """What one call has found out about the stored runs.

  Attributes:
    current: The folders of the runs that this call has compared or trained.
    omissions: For each run of an earlier call that is kept, by its folder, why it
      could not be compared in full, or ''.
  """

  def __init__(self) -> None:
    self.current: set[str] = set()
    self.omissions: dict[str, str] = {}
    self._confirmed: set[object] = set()

  def _compared(
    self, task: AnyTask, run: design.Run, folder: pathlib.Path
  ) -> verification.Verdict:
    if record.read(folder) is None:
      return verification.Verdict(omitted=[verification.NO_RECORD])
    stored = serialization.load(folder)
    if extensions.is_path(stored.task):  # A factory may set global variables.
      jax_context.forget_traces(task, stored)
    with compile_cache.using(shared_cache.folder()):
      _, made = prepared(task, run, stored)
      with jax_context.without_mesh(made, stored):
        work = Work(stored, made)
        return verification.compare(work, folder, confirmed=self._confirmed)

  def verdict(
    self,
    task: AnyTask,
    run: design.Run,
    folder: pathlib.Path,
    *,
    has_ended: bool,
  ) -> verification.Verdict:
    """Compares a stored run. Raises UserError if its code or data is random."""
    try:
      verdict = self._compared(task, run, folder)
    except Exception as error:  # The task's code may raise anything.
      # An unfinished run reports the error when it resumes.
      if has_ended and not verification.is_lacking(error):
        raise
      cause = extensions.describe_error(error)
      return verification.Verdict(
        omitted=[f'its task cannot be made ({cause})']
      )
    verdict.refuse_random(folder)
    return verdict
