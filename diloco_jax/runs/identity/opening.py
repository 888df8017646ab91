"""Checks a run's data before it trains, and writes its record."""

import contextlib
import pathlib

import jax

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity import work as work_lib
from diloco_jax.runs.identity.work import Work
from diloco_jax.telemetry import logs


class Opening:
  """The work of a run that is about to train."""

  def __init__(self, work: Work) -> None:
    """Reads the held-out data. Raises UserError if it cannot be evaluated."""
    self._work = work
    self._parts = work.parts()
    self._digests: dict[str, str] = {}
    for part in filter(self._parts.get, work_lib.HELD_OUT):
      try:
        self._digests[part] = self._parts[part]()
      except Exception as error:  # The task's code may raise anything.
        self._refuse(part, error)

  def _refuse(self, part: str, error: Exception) -> None:
    fix = 'return an empty list if there are none'
    if part == work_lib.HELD_OUT_LOSS:
      fix = 'task.loss must accept each of them with train=False'
      if jax.config.values['jax_disable_jit'] or not self._can_trace_training():
        return  # It may need concrete values, or training reports the cause.
    if isinstance(error, UserError):
      raise error
    got = extensions.describe_error(error)
    problem = Problem(
      "task.batches('test', None)", got, 'held-out batches', fix
    )
    raise UserError([problem]) from error

  def _can_trace_training(self) -> bool:
    with contextlib.suppress(Exception):
      return bool(self._work.loss(-1))
    return False

  def note_changes(self, workdir: pathlib.Path) -> None:
    """Logs what has changed since an unfinished run last trained."""
    omitted = work_lib.INITIAL_MODEL, work_lib.FAULTS, work_lib.HELD_OUT_DATA
    verdict = verification.Verdict()
    with contextlib.suppress(Exception):  # Training reports the cause.
      verdict = verification.compare(
        self._work, workdir, whole=False, omitted=omitted
      )
    if verdict.changed:
      logs.tell(
        'changed', f'the run resumes with a change of {verdict.changes}'
      )
    if {work_lib.DATA, verification.DATA_VERSION} & {*verdict.changed}:
      record.forget(workdir, record.STREAMS.format('*'))

  def has_other_held_out(self, workdir: pathlib.Path) -> bool:
    """Returns whether the held-out batches or their loss differ from the record's."""
    before = record.read(workdir)
    if before is None or before.libraries != record.libraries():
      return False
    return any(
      # A part that is random differs from itself.
      before.parts.get(part) not in (None, '', now)
      and self._parts[part]() == now
      for part, now in self._digests.items()
    )

  def write(self, workdir: pathlib.Path, *, is_resumed: bool) -> None:
    began_earlier = is_resumed and record.began_earlier(workdir)
    before = record.read(workdir) if is_resumed else None
    digests = dict(self._digests)
    if before and work_lib.INITIAL_MODEL in before.parts:
      digests[work_lib.INITIAL_MODEL] = before.parts[work_lib.INITIAL_MODEL]
    for part in self._parts.keys() - digests.keys():
      digests[part] = ''
      # Training reports the error, if it matters.
      with contextlib.suppress(Exception):
        digests[part] = self._parts[part]()
    record.forget(workdir, record.LOSS if is_resumed else '*')
    version = work_lib.data_version(self._work.task)
    record.write(
      workdir,
      record.Record(digests, record.libraries(), version, began_earlier),
    )
