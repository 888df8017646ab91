"""Checks a run's data before it trains, and writes its record."""

from collections.abc import Mapping
import contextlib
import dataclasses
import pathlib

import jax

from diloco_jax.config import schema
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import streams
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
    self._is_extension = self._has_new_data = False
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

  def _changes(
    self, workdir: pathlib.Path, before: RunConfig, step: int, *, whole: bool
  ) -> verification.Verdict:
    # An optimizer's program may depend on the length of its schedule.
    run = self._work.run
    inner = dataclasses.replace(run.inner, total_steps=before.inner.total_steps)
    scheduled = dataclasses.replace(run, steps=before.steps, inner=inner)
    omitted = *work_lib.START, work_lib.FAULTS, work_lib.HELD_OUT_DATA
    with contextlib.suppress(Exception):  # Training reports the cause.
      work = Work(run, self._work.task, scheduled)
      return verification.compare(
        work, workdir, step, whole=whole, finds_all=True, omitted=omitted
      )
    return verification.Verdict()

  def _check_rounds(self, workdir: pathlib.Path, step: int) -> None:
    """Raises UserError if sampled clients would be drawn a second time."""
    read = record.streams(workdir, record.read(workdir).until(step))
    for stream in {x.island: x for x in read if x.round_size}.values():
      batches = Reader(self._work.task_of(stream.island)).open(stream.position)
      if (size := streams.round_size(batches)) > stream.round_size:
        problem = Problem(
          'samples.Clients',
          f'rounds of {size} samples, which would repeat the clients of this run',
          f'a batch and steps whose product is at most {stream.round_size}',
          f'start a new run with init_from={workdir} and another seed',
        )
        raise UserError([problem])

  def note_changes(
    self, workdir: pathlib.Path, before: RunConfig, step: int, *, extends: bool
  ) -> None:
    """Logs what has changed since a run with the config `before` saved `step`.

    Only a call that `extends` a complete run takes the time to read all batches.
    """
    self._check_rounds(workdir, step)
    verdict = self._changes(workdir, before, step, whole=extends)
    if verdict.changed:
      logs.tell(
        'changed', f'the run resumes with a change of {verdict.changes}'
      )
    of_data = work_lib.DATA, verification.DATA_VERSION
    self._has_new_data = any(x in verdict.changed for x in of_data)
    self._is_extension = extends

  def has_other_held_out(self, workdir: pathlib.Path) -> bool:
    """Returns whether the held-out batches or their loss differ from the record's."""
    *_, before = record.Stage(''), *record.read(workdir).stages
    if before.parts is None or before.libraries != record.libraries():
      return False
    return any(
      # A part that is random differs from itself.
      before.parts.get(part) not in (None, '', now)
      and self._parts[part]() == now
      for part, now in self._digests.items()
    )

  def write(self, workdir: pathlib.Path, step: int | None) -> None:
    """Begins a stage at the global step of a resume, or else a new record."""
    stored = record.Record([])
    if step is not None:
      stored = record.read(workdir).resumed(step, self._work.run.steps)
    digests = dict(self._digests)
    earlier = stored.stages[-1].parts if stored.stages else None
    if earlier:
      digests |= {x: earlier[x] for x in work_lib.START if x in earlier}
    stage = stage_of(self._work, digests)._replace(
      step=step if step and stored.stages else -1,
      is_extension=self._is_extension,
      has_new_data=self._has_new_data,
    )
    stages = [*stored.stages, stage] if stage.step >= 0 else [stage]
    record.write(workdir, stored._replace(stages=stages))


def stage_of(work: Work, known: Mapping[str, str]) -> record.Stage:
  """Returns a stage with today's digest of each part that is not `known`."""
  digests = dict(known)
  for part, digest in work.parts().items():
    if part not in digests:
      digests[part] = ''
      with contextlib.suppress(
        Exception
      ):  # Training reports it, if it matters.
        digests[part] = digest()
  return record.Stage(
    record.new_name(),
    parts=digests,
    libraries=record.libraries(),
    settings=schema.config_hash(work.run),
    steps=work.run.steps,
    data_version=work_lib.data_version(work.task),
    code_version=work.run.checkpoint.code_version,
  )


def write_unknown(workdir: pathlib.Path, step: int | None, steps: int) -> None:
  """Begins a stage whose code and data are on other machines."""
  if step is not None:
    stored = record.read(workdir).resumed(step, steps)
    stages = [*stored.stages, record.Stage(record.new_name(), step)]
    record.write(workdir, stored._replace(stages=stages))
