"""The tape: an append-only record of events and decisions, as JSON lines.

Every line is `{"t_s": seconds since the run's start, "kind": ..., fields}`.
`tape_segments` describes how a long log is split into files.
"""

from collections.abc import Iterable, Iterator, Mapping
import os
import pathlib
from typing import Any

from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.event_log import tape_segments

EVENT = 'event'  # a machine's input and output, for replay only


class TapeWriter:
  """Appends to a tape; what is appended survives a kill of the process."""

  def __init__(
    self, path: str | os.PathLike, sealing: tape_segments.Sealing | None = None
  ) -> None:
    """Opens the log. Without `sealing`, it grows as a single file."""
    self._file = (
      jsonl.LineFile(path)
      if sealing is None
      else tape_segments.SealingFile(path, sealing)
    )

  def append(
    self,
    kind: str,
    fields: Mapping[str, Any],
    t_s: float,
    durable: bool = False,
  ) -> None:
    """Appends one line.

    Args:
      kind: what happened.
      fields: JSON values; tuples become lists, NaN and infinity null.
      t_s: seconds since the run's start.
      durable: return only when the line is on the disk.

    Raises:
      OSError: the line is not there (disk full); the tape stays readable.
      TypeError: a field is not a JSON value.
    """
    assert 't_s' not in fields and 'kind' not in fields, sorted(fields)
    line = {'t_s': round(float(t_s), 6), 'kind': kind, **fields}
    self._file.append(jsonl.encode_line(line), durable)

  def append_encoded(self, line: bytes) -> None:
    """Appends a line in the form that `append` gives it."""
    self._file.append(line)

  def release(self) -> None:
    """Closes the file until the next line."""
    self._file.release()

  def close(self) -> None:
    self._file.close()


def check_line(
  line: dict[str, Any], path: str | os.PathLike, number: int
) -> dict[str, Any]:
  """The line, if it has a time and a kind. Raises MalformedLineError."""
  t_s = line.get('t_s')
  if isinstance(t_s, bool) or not isinstance(t_s, (int, float)):
    raise jsonl.MalformedLineError(path, number, 't_s is not a number')
  if not isinstance(line.get('kind'), str):
    raise jsonl.MalformedLineError(path, number, 'kind is not a string')
  return line


def segments(path: str | os.PathLike) -> Iterator[tape_segments.Segment]:
  """Yields the files of a log in order. Each is open until the next."""
  with tape_segments.open_current(path) as current:
    yield from tape_segments.sealed_before(current)
    yield current


def parse(
  segment: tape_segments.Segment, events: bool = True
) -> Iterator[tuple[int, jsonl.Row]]:
  """Yields the number and the object of each line of one file of a log."""
  for number, raw in segment.lines(events):
    line = jsonl.decode_line(raw, segment.path, number)
    if events or line.get('kind') != EVENT:
      yield number, check_line(line, segment.path, number)


def iterate_recent(path: str | os.PathLike) -> Iterator[jsonl.Row]:
  """Yields some of the decisions in order, at a cost independent of their count.

  They include the last decision of each kind, the one with the highest
  `global_step` of each kind, and the one with the highest `t_s`.

  Raises:
    MalformedLineError, FileNotFoundError: As `iterate_tape`.
  """
  with tape_segments.open_current(path) as current:
    for line in current.header.landmarks:
      yield check_line(line, path, 1)
    for _, line in parse(current, events=False):
      yield line


def iterate_backwards(path: pathlib.Path) -> Iterator[jsonl.Row]:
  """Yields the decisions, newest first. Raises as `iterate_tape` does."""

  def backwards(segment: tape_segments.Segment) -> Iterator[jsonl.Row]:
    for number, raw in reversed(list(segment.lines(events=False))):
      yield check_line(
        jsonl.decode_line(raw, segment.path, number), segment.path, number
      )

  with tape_segments.open_current(path) as current:
    yield from backwards(current)
  for number in range(current.header.number - 1, 0, -1):
    with tape_segments.open_sealed(path, number) as segment:
      yield from backwards(segment)


def step_of(
  lines: Iterable[jsonl.Row], held: Mapping[int, tuple[int, str]]
) -> int | None:
  """Returns the global step of a snapshot's newest merge, if the lines have it.

  Args:
    lines: Decisions, newest first. They are read only as far as needed.
    held: The merge count and the digest of each fragment in the snapshot.
  """
  wanted = {p: x for p, x in held.items() if x[0]}
  for line in lines:
    if not wanted:
      break
    if (
      line['kind'] == 'merge'
      and 'version' in line
      and line['fragment'] in wanted
    ):
      merges, digest = wanted[line['fragment']]
      if (line['version'][1], line['digest']) == (merges, digest):
        return int(line['global_step'])
      if line['version'][1] < merges:
        del wanted[line['fragment']]
  return None


def iterate_tape(
  path: str | os.PathLike, events: bool = True
) -> Iterator[dict[str, Any]]:
  """Every line of a tape; a torn last line is left out.

  Args:
    path: the file.
    events: with the lines of kind `event`, which are most of a tape. A long
      log has dropped some of them.

  Raises:
    MalformedLineError: with file and line, for anything else that is wrong.
    FileNotFoundError: there is no such tape.
  """
  for segment in segments(path):
    for _, line in parse(segment, events):
      yield line


def read_tape(
  path: str | os.PathLike, events: bool = True
) -> list[dict[str, Any]]:
  """The lines of `iterate_tape`, all of them."""
  return list(iterate_tape(path, events))
