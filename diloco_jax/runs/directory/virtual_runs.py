"""Opens the directory of a run in virtual time, which is new or unfinished."""

import pathlib

from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import VIRTUAL
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity import work as work_lib
from diloco_jax.runs.identity.work import Work
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry.analysis import summary

# A resume may change these, because they do not affect what is simulated.
_CHANGEABLE = (
  'mesh.',
  'checkpoint.wall_every_s',
  'metrics.log_format',
  'metrics.status_',
  'metrics.tensorboard',
  'metrics.wandb_',
  'data.cache_gib',
  'data.workers',
)
_SHOWN_MAX = 8


def is_unfinished(workdir: pathlib.Path | None) -> bool:
  """Returns whether virtual time has begun a run here, and nothing has ended it."""
  if workdir is None:
    return False
  run_dir = RunDir(workdir)
  if not (run_dir.resumable.exists() and run_dir.syncer_tape.exists()):
    return False
  status = summary.stored(workdir).get('status')
  if status in (summary.OK, summary.UNFINISHED, summary.INCOMPLETE):
    return False
  # Another runtime may have continued from its model.
  return bool(serialization.load(workdir).launch.runtime == 'virtual')


def continues(workdir: pathlib.Path) -> bool:
  """Returns whether the same call resumes a run here, or gets its result."""
  return is_unfinished(workdir) or RunDir(workdir).unreturned.exists()


def resumed(run: RunConfig, workdir: pathlib.Path | None) -> RunConfig:
  """Returns `run` with the recorded defaults of the unfinished run in `workdir`."""
  if workdir is None or not continues(workdir):
    return run
  continued: RunConfig = resume.resumed(run, workdir)
  return continued


def _check_same(run: RunConfig, workdir: pathlib.Path) -> None:
  stored = serialization.load(workdir)
  here, there = schema.to_flat(run), schema.to_flat(stored)
  changed = [
    x
    for x in {**there, **here}
    if here.get(x) != there.get(x)
    and not x.startswith(_CHANGEABLE)
    and x not in resume.BOOKKEEPING
  ]
  if changed:
    listed = resume.listed(run, stored, changed[:_SHOWN_MAX])
    problem = Problem(
      f'workdir={workdir}',
      f'an unfinished run with other settings: {listed}',
      'the same settings, with which it resumes',
      'restore them, or name another folder',
    )
    raise UserError([problem])


def has_progress(workdir: pathlib.Path) -> bool:
  """Returns whether an unfinished run keeps anything when it is resumed."""
  run_dir = RunDir(workdir)
  saved = deferred.names(run_dir.checkpoints_of(VIRTUAL))
  return any(x.isdecimal() for x in saved) or run_dir.unreturned.exists()


def check(
  asked: RunConfig,
  run: RunConfig,
  task: Task,
  workdir: pathlib.Path,
  params: PyTree,
) -> prepare.Checked:
  """Like `prepare.check`. The directory must be new, or hold the unfinished run."""
  is_new = not continues(workdir)

  def check_folder(settled: RunConfig) -> None:
    if is_new:
      prepare.check_is_new(workdir, params)
    else:
      _check_same(settled, workdir)

  checked = prepare.check(
    asked, run, task, workdir, [check_folder], starts_afresh=is_new
  )
  if not is_new and has_progress(workdir):
    work = Work(checked.planned.run, task)
    # An unfinished run no longer needs the model that it has started from.
    omitted = work_lib.START if checked.opening else ()
    verdict = verification.compare(work, workdir, omitted=omitted)
    verification.refuse_changed(verdict, workdir, 'an unfinished')
  return checked


def lock(checked: prepare.Checked, params: PyTree) -> prepare.Prepared:
  """Locks the directory, and initializes it unless its run is unfinished."""
  if not continues(checked.workdir):
    return prepare.lock_new(checked, params)
  prepared = prepare.lock_same(checked, params)
  run_dir = RunDir(checked.workdir)
  if run_dir.unreturned.exists():
    deferred.delete(run_dir.unreturned)
  return prepared


def leave_unreturned(workdir: pathlib.Path) -> None:
  """Lets the same call get the result of a run that has finished after a signal."""
  if summary.stored(workdir).get('status') == summary.OK:
    disk.write_atomic(
      RunDir(workdir).unreturned, 'The same call returns the result.\n'
    )


def mark_resumable(workdir: pathlib.Path) -> None:
  disk.write_atomic(RunDir(workdir).resumable, 'The same command resumes.\n')
