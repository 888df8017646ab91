"""Decides which stored runs of a sweep are of the work that a call asks for."""

from collections.abc import Iterator
import contextlib
import dataclasses
import pathlib

from diloco_jax import config as config_lib
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import compile_cache
from diloco_jax.host import extensions
from diloco_jax.host import shared_cache
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import jax_context
from diloco_jax.runs.assembly import settling
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.directory import virtual_runs
from diloco_jax.runs.identity import keeping
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity.work import Work
from diloco_jax.sweeps import buckets
from diloco_jax.sweeps import design
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs

AnyTask = Task | user_objects.TaskFactory | None
_RETRAINING = 'pass --retrain (retrain=True)'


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


def _users_parts(run: design.Run) -> tuple[str, ...]:
  """Returns the starting model and the user's code that a run's config names."""
  config = run.config
  start = config.branch_from or config.init_from
  return tuple(filter(None, [start, *user_code.named(config).values()]))


class Reuse:
  """What one call has found out about the stored runs.

  Attributes:
    current: The folders of the runs that this call has compared or trained.
  """

  def __init__(self) -> None:
    self.current: set[str] = set()
    self._confirmed: set[object] = set()
    self._answered: set[pathlib.Path] = set()  # Not yet in their records.
    # The values of `_users_parts` that need no further warning.
    self._examined: set[tuple[str, ...]] = set()

  @contextlib.contextmanager
  def _work(
    self, task: AnyTask, run: design.Run, folder: pathlib.Path
  ) -> Iterator[Work]:
    stored = serialization.load(folder)
    asked = run.config.checkpoint
    checkpoint = dataclasses.replace(
      stored.checkpoint,
      keep_unverified=asked.keep_unverified,
      code_version=asked.code_version,
    )
    if extensions.is_path(stored.task):  # A factory may set global variables.
      jax_context.forget_traces(task, stored)
    with compile_cache.using(shared_cache.folder()):
      _, made = prepared(task, run, stored)
      with jax_context.without_mesh(made, stored):
        yield Work(dataclasses.replace(stored, checkpoint=checkpoint), made)

  def objection(
    self,
    task: AnyTask,
    run: design.Run,
    folder: pathlib.Path,
    *,
    has_ended: bool,
  ) -> str:
    """Returns why a stored run must be trained again, or ''. It changes nothing.

    Raises:
      UserError: The run cannot be verified, and the user must decide.
    """
    keeps = run.config.checkpoint.keep_unverified
    try:
      with self._work(task, run, folder) as work:
        verdict = verification.compare(work, folder, confirmed=self._confirmed)
        if has_ended and keeping.needs_recording(work, verdict):
          self._answered.add(folder)
    except Exception as error:  # The task's code may raise anything.
      if not has_ended:
        return ''  # It reports the error when it resumes.
      if not verification.is_lacking(error):
        raise
      cause = f'its task cannot be made ({extensions.describe_error(error)})'
      verdict = verification.Verdict(unknown=[cause], is_lacking=True)
    if verdict.changed:
      return f'it differs in {verdict.changes}'
    if not verdict.doubts or (keeps and not verdict.undeclared):
      self._examined.add(_users_parts(run))
      return ''
    if has_ended or (verdict.undeclared and virtual_runs.has_progress(folder)):
      raise verdict.refusal(folder, _RETRAINING)
    return '' if verdict.is_lacking else verdict.doubts

  def warn_if_unverifiable(self, task: AnyTask, run: design.Run) -> None:
    """Says before a run trains why a later call could not verify it."""
    parts = _users_parts(run)
    if parts in self._examined or (task is None and not parts):
      return
    self._examined.add(parts)
    try:
      with compile_cache.using(shared_cache.folder()):
        resolved, made = prepared(task, run)
        with jax_context.without_mesh(made, resolved):
          verdict = keeping.preview(Work(resolved, made))
    except Exception:  # The run reports the cause.
      return
    if verdict.undeclared:
      remedy = f'set {", and ".join(verdict.declarations)}'
    elif verdict.unknown and not run.config.checkpoint.keep_unverified:
      remedy = f'start from an exported model, or set {verification.KEEP}=True'
    else:
      return
    logs.tell(
      logs.WARNING,
      f'the runs of this sweep cannot be verified, because {verdict.doubts}.'
      ' The call will be refused if you repeat it, also after an interrupt.'
      f' To prevent that, {remedy}.',
    )

  def record(
    self, task: AnyTask, run: design.Run, folder: pathlib.Path
  ) -> None:
    """Adds the user's answer to the record of a run that is kept."""
    if folder not in self._answered:
      return
    with (
      buckets.training(folder) as local,
      self._work(task, run, local) as work,
    ):
      verdict = keeping.keep(work, local, keeping.exported_step(local))
    if verdict.doubts:
      raise verdict.refusal(folder, _RETRAINING)
