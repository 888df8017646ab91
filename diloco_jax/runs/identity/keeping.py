"""Decides whether a call gets a stored result, and records one that the user keeps."""

from collections.abc import Iterable
import contextlib
import math
import pathlib

from diloco_jax.config import schema
from diloco_jax.protocol import messages as m
from diloco_jax.runs.assembly import workers
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import opening
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import streams
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity import work as work_lib
from diloco_jax.runs.identity.record import Stream
from diloco_jax.runs.identity.verification import Verdict
from diloco_jax.runs.identity.work import Work
from diloco_jax.runs.saved_models import newest
from diloco_jax.telemetry import logs


def exported_step(workdir: pathlib.Path) -> float:
  """Returns the global step of the stored model, or infinity without one."""
  exported = newest.last_decisions(workdir).get('exported', {})
  return float(exported.get('global_step', math.inf))


def _shard(work: Work, island: int, length: int) -> Stream:
  samples = m.SampleRange(island, work.run.lanes, 0, -1)
  return Stream(island, Position(samples), '', length=length)


def _read(
  work: Work, wanted: Iterable[Stream], loss: tuple[int, str] | None
) -> record.Reading:
  """Reads these streams, and traces the loss. If that fails, `loss` stands."""
  if not work_lib.is_built_in(work.task):
    with contextlib.suppress(Exception):
      loss = 0, work.loss(0)
  if Reader(work.task).pipeline or work_lib.data_version(work.task) is not None:
    return record.Reading(loss, [], is_whole=True)
  found = []
  for stream in wanted:
    with contextlib.suppress(Exception):
      task = work.task_of(stream.island)
      described = Reader(task).description
      own = stream._replace(key=described.key if described else '')
      *_, stream = streams.read(task, own, own.length)
    found += [stream] if stream.first else []
  return record.Reading(loss, found, is_whole=True)


def _todays_reading(
  work: Work, workdir: pathlib.Path, stored: record.Record
) -> record.Reading:
  """Reads the recorded streams again, and each shard as far as an island has come."""
  last = newest.last_decisions(workdir)
  own_steps = [step for _, step in last.get('merge', {}).get('steps', ())]
  length = max([last.get('exported', {}).get('global_step', 0), *own_steps])
  earlier = (y for x in stored.stages[-1:] for y in record.readings(workdir, x))
  loss = next((x.loss for x in earlier if x.loss), None)
  shards = [_shard(work, k, length) for k in range(work.run.island_count)]
  return _read(work, [*record.streams(workdir, stored), *shards], loss)


def preview(work: Work) -> Verdict:
  """Returns the verdict that this work would get after training, by its first batches."""
  reading = _read(work, [_shard(work, 0, workers.COUNT)], None)
  stage = opening.stage_of(work, {})
  return verification.compare_unstored(work, stage, reading)


def keep(work: Work, workdir: pathlib.Path, step: float) -> Verdict:
  """Records today's work as that of the stored model, and compares the two."""
  stored = record.read(workdir).until(step)
  earlier = (stored.stages[-1].parts if stored.stages else None) or {}
  stage = opening.stage_of(work, {})
  # What this machine lacks is still compared where it exists.
  parts = {k: x or earlier.get(k, '') for k, x in (stage.parts or {}).items()}
  stage = stage._replace(parts=parts)
  reading = _todays_reading(work, workdir, stored)
  record.write_reading(workdir, stage, record.new_name(), reading)
  record.write(workdir, stored._replace(stages=[stage]))
  verdict = verification.compare(work, workdir)
  stage = stage._replace(waived=verdict.unknown)
  record.write(workdir, stored._replace(stages=[stage]))
  logs.tell('kept', f'{workdir} is now recorded with this code and data')
  return Verdict(undeclared=verdict.undeclared)


def needs_recording(work: Work, verdict: Verdict) -> bool:
  """Returns whether the call has answered all that `verdict` leaves open."""
  if verdict.changed or verdict.undeclared:
    return False
  if verdict.unknown:
    return work.run.checkpoint.keep_unverified
  return verdict.data_version is not None


def require_same(
  work: Work, workdir: pathlib.Path, step: float, *, asks: bool = True
) -> None:
  """Raises UserError unless the model of a global step is of this work.

  Unless it `asks`, only a change is refused.
  """
  verdict = verification.compare(work, workdir, step)
  stored = record.read(workdir)
  standing = stored.until(step).stages
  # A later stage has replaced the config with which the caller's is compared.
  if standing and len(standing) < len(stored.stages):
    if standing[-1].settings not in ('', schema.config_hash(work.run)):
      verdict.changed.append('its settings')
  verification.refuse_changed(verdict, workdir, 'a complete')
  if asks and needs_recording(work, verdict):
    verdict = keep(work, workdir, step)
  if asks and verdict.doubts:
    raise verdict.refusal(workdir, 'name another folder')
