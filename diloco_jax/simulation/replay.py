"""Replays a run's decisions and merges from its event logs."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
import dataclasses
import json
import os
import pathlib
import time
from typing import Any, NamedTuple

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.migrations import logs as migrations
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import invariants
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import serialization
from diloco_jax.protocol import shard_router as island_machine
from diloco_jax.protocol.syncer import machine as syncer_machine
from diloco_jax.protocol.syncer.recovery import rollback
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.event_log import tape as tape_lib
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.telemetry.event_log import tape_segments

SHOWN = 200  # characters of a line in a difference
# What tells one contribution from another, and what it says of its content.
_GIVEN = (
  'round', 'fragment', 'base', 'c_steps', 'c_tokens', 'step',
)  # fmt: skip


class DifferenceError(Exception):
  """A tape is not what its machine would have written."""

  def __init__(self, path: str | os.PathLike, line: int, got: Any, want: Any):
    super().__init__(
      f'{path}:{line}: got {_shown(got)}, expected {_shown(want)}'
    )


def _shown(thing: Any) -> str:
  text = thing if isinstance(thing, str) else json.dumps(thing)
  return text if len(text) <= SHOWN else f'{text[:SHOWN]}...'


class Gap(NamedTuple):
  """A part of a log that cannot be verified."""

  begin_s: float
  end_s: float
  # The release that can verify it, if other rules have written it.
  release: str = ''

  @property
  def cause(self) -> str:
    if self.release:
      return f'other rules have written it, which {self.release} replays'
    return 'events beyond metrics.tape_replay_mb were dropped'


class Told(NamedTuple):
  """What one tape holds."""

  path: pathlib.Path
  events: int
  decisions: int
  ended: bool  # its process has closed the tape
  digests: dict[tuple[int, m.Version], str]  # made here, by fragment
  heard: list[tuple[int, m.Broadcast]]  # (line, message)
  sent: dict[tuple[int, int, int, int], m.Contribution]
  got: list[tuple[int, m.Contribution]]
  cut: set[tuple[int, int]]  # island and incarnation of processes that died
  lines: int = 0
  gaps: tuple[Gap, ...] = ()
  # Each file of the log, after the number of lines in the files before it.
  files: tuple[tuple[int, pathlib.Path], ...] = ()
  shards: Mapping[int, int] = {}  # The sender of each of `heard`, by its line.
  # The key in `sent` and the round of each contribution that was sent again.
  sent_in: Sequence[tuple[tuple[int, int, int, int], m.RoundId]] = ()

  def place(self, number: int) -> tuple[pathlib.Path, int]:
    """Returns the file and the line for a line number of the whole log."""
    earlier = (x for x in reversed(self.files) if x[0] < number)
    before, path = next(earlier, (0, self.path))
    return path, number - before


class _Machine:
  """The machine of one tape, while it is fed."""

  def __init__(
    self,
    path: pathlib.Path,
    line: dict[str, Any],
    before: list[dict[str, Any]],
  ):
    self.path = path
    self.now = float(line['now'])
    self.expected: deque[bytes] = deque()
    self.digest = ''
    self.closed = False
    self.state: Any
    self._react: Callable[[Any, a.Event], Any]
    if line['role'] == tape_records.SYNCER:
      self._react = syncer_machine.react
      self._check: Callable[[Any, Any], None] = invariants.check_syncer
      first = tape_records.begun_syncer(line, before)
      self.state, actions = syncer_machine.begin(first, self.now)
      self._expect(actions)
    else:
      self._react = island_machine.react
      self._check = island_machine.check
      self.state = island_machine.split(tape_records.begun_island(line))

  def _expect(self, actions: tuple[a.Action, ...]) -> None:
    for kind, fields in tape_records.decisions(actions):
      self.expected.append(_line(self.now, kind, fields))

  def feed(
    self, number: int, line: dict[str, Any]
  ) -> tuple[a.Event, tuple[a.Action, ...]]:
    """One event line. Raises DifferenceError."""
    self._nothing_missing(number, line)
    try:
      event = serialization.event_from_plain(line['event'])
    except (KeyError, serialization.MalformedError) as e:
      raise DifferenceError(self.path, number, str(e), 'an event') from e
    old = self.state
    try:
      self.state, actions = self._react(old, event)
      self._check(old, self.state)
    except (AssertionError, KeyError, TypeError, ValueError) as e:
      want = f'an event that fits what stands before it ({e!r})'
      raise DifferenceError(self.path, number, _compared(line), want) from e
    self.now = event.now
    self.digest = tape_records.chained(self.digest, event, actions)
    fields = tape_records.event_fields(event, actions, self.digest)
    want = _line(self.now, tape_lib.EVENT, fields)
    if json.loads(want) != line:
      raise DifferenceError(
        self.path, number, _compared(line), _compared(json.loads(want))
      )
    self._expect(actions)
    return event, actions

  def decision(self, number: int, line: dict[str, Any]) -> None:
    """One line that is no event. Raises DifferenceError."""
    if self.closed or not self.expected:
      raise DifferenceError(self.path, number, line, 'an event')
    want = json.loads(self.expected.popleft())
    if want != line:
      raise DifferenceError(self.path, number, line, want)

  def _nothing_missing(self, number: int, line: dict[str, Any]) -> None:
    if self.expected:
      want = json.loads(self.expected[0])
      raise DifferenceError(self.path, number, line, want)

  def close(self, number: int, line: dict[str, Any]) -> None:
    """The process has closed its tape. Raises DifferenceError."""
    self._nothing_missing(number, line)
    fields = {'digest': self.digest}
    want = json.loads(_line(self.now, tape_records.CLOSED, fields))
    if want != line or self.closed:
      raise DifferenceError(self.path, number, line, want)
    self.closed = True


def _line(now: float, kind: str, fields: dict[str, Any]) -> bytes:
  return jsonl.encode_line({'t_s': round(now, 6), 'kind': kind, **fields})


def _compared(line: dict[str, Any]) -> dict[str, Any]:
  """Of an event line, what says most in little room."""
  event = line.get('event')
  name = event.get('_') if isinstance(event, dict) else event
  return {
    't_s': line.get('t_s'),
    'event': name,
    'digest': line.get('digest'),
    'actions': line.get('actions'),
  }


class _Replay:
  """The replay of one log, file by file.

  Once events are missing, the state of the machine is unknown. Nothing can be
  verified from there until another process starts in a file that has events. The
  same holds for a process with another version of the protocol.
  """

  def __init__(self, path: pathlib.Path):
    self._told = Told(
      path, 0, 0, False, {}, [], {}, [], set(), shards={}, sent_in=[]
    )
    self._events = self._decisions = self._lines = 0
    self._machine: _Machine | None = None
    self._before: list[jsonl.Row] = []  # The decisions of all machines so far.
    self._files: list[tuple[int, pathlib.Path]] = []
    self._gaps: list[Gap] = []
    self._in_gap = False
    self._ended = False
    self._now = 0.0

  def add(self, segment: tape_segments.Segment) -> None:
    """Replays the next file. Raises DifferenceError."""
    path, offset = segment.path, self._lines
    self._files.append((offset, path))
    if not segment.header.has_events and not self._in_gap:
      self._begin_gap(self._now)
    if self._machine is not None:
      self._machine.path = path
    for number, line in tape_lib.parse(segment):
      self._lines, kind = offset + number, line['kind']
      is_start = kind == tape_records.MACHINE
      if is_start and (release := _other_release(line)):
        self._begin_gap(line['t_s'], release)
      elif is_start and segment.header.has_events:
        _keep_cut(self._told, self._machine)
        self._machine = _begin(path, number, line, self._before)
        self._in_gap = False
      elif self._in_gap:
        self._gaps[-1] = self._gaps[-1]._replace(end_s=line['t_s'])
      else:
        self._verify(path, number, line)
      if kind not in (
        tape_records.MACHINE,
        tape_records.CLOSED,
        tape_lib.EVENT,
      ):
        _keep_digest(self._told, line)
        self._before.append(line)
      self._now, self._ended = line['t_s'], kind == tape_records.CLOSED

  def _begin_gap(self, now: float, release: str = '') -> None:
    _keep_cut(self._told, self._machine)
    if not (self._in_gap and self._gaps[-1].release == release):
      self._gaps.append(Gap(now, now, release))
    self._machine, self._in_gap = None, True

  def _verify(self, path: pathlib.Path, number: int, line: jsonl.Row) -> None:
    if self._machine is None:
      raise DifferenceError(path, number, line, 'the line of a machine')
    if line['kind'] == tape_records.CLOSED:
      self._machine.close(number, line)
    elif line['kind'] == tape_lib.EVENT:
      self._events += 1
      _collect(self._told, self._lines, *self._machine.feed(number, line))
    else:
      self._decisions += 1
      self._machine.decision(number, line)

  def finish(self) -> Told:
    """Returns what the log holds. Raises DifferenceError if it is empty."""
    if self._machine is None and not self._in_gap:
      want = 'the line of a machine'
      raise DifferenceError(self._told.path, self._lines + 1, 'the end', want)
    _keep_cut(self._told, self._machine)
    if self._machine is not None:
      ended = self._machine.closed
    else:  # Only the release that has written the end can judge it.
      ended = self._ended or bool(self._gaps[-1].release)
    return self._told._replace(
      events=self._events,
      decisions=self._decisions,
      ended=ended,
      lines=self._lines,
      gaps=tuple(self._gaps),
      files=tuple(self._files),
    )


def _other_release(line: jsonl.Row) -> str:
  """Names the release that replays a process, unless it had today's rules."""
  version = migrations.protocol_version(line)
  return (
    '' if version == m.PROTOCOL_VERSION else migrations.release_for(version)
  )


def replay_tape(path: pathlib.Path) -> Told:
  """One tape through its machine.

  Raises:
    DifferenceError: a line is missing, altered or too much.
    MalformedLineError: a line is not JSON.
    OSError: the file cannot be read.
  """
  replayed = _Replay(path)
  for segment in tape_lib.segments(path):
    replayed.add(segment)
  return replayed.finish()


def _begin(
  path: pathlib.Path,
  number: int,
  line: dict[str, Any],
  before: list[dict[str, Any]],
) -> _Machine:
  try:
    return _Machine(path, line, before)
  except (KeyError, TypeError, ValueError, AssertionError) as e:
    raise DifferenceError(path, number, repr(e), 'a machine that begins') from e


def _keep_cut(told: Told, machine: _Machine | None) -> None:
  """The last lines of a process that was killed are not on its tape."""
  state = machine and machine.state
  if machine is not None and not machine.closed and hasattr(state, 'island'):
    told.cut.add((state.island, state.incarnation))


def _keep_digest(told: Told, line: dict[str, Any]) -> None:
  if line['kind'] == 'merge':
    version = m.Version(*line['version'])
    told.digests[line['fragment'], version] = line['digest']
  elif line['kind'] == 'seeded':
    for p, digest in enumerate(line['digests']):
      told.digests[p, m.Version(line['incarnation'], 0)] = digest
  elif line['kind'] == 'recovered':
    taken = zip(line['parents'], line['digests'], strict=True)
    for p, ((_, merges), digest) in enumerate(taken):
      told.digests[p, m.Version(line['incarnation'], merges)] = digest


def _collect(
  told: Told, number: int, event: a.Event, actions: tuple[a.Action, ...]
) -> None:
  """What the tapes of others must agree with."""
  if isinstance(event, a.Received):
    if isinstance(event.message, m.Broadcast):
      told.heard.append((number, event.message))
      told.shards[number] = island_machine.shard_of(event.peer)
    elif isinstance(event.message, m.Contribution):
      told.got.append((number, event.message))
  for action in actions:
    if isinstance(action, a.Send) and isinstance(
      action.message, m.Contribution
    ):
      key = _key(action.message)
      if key in told.sent:
        told.sent_in.append((key, told.sent[key].round))
      told.sent[key] = action.message


def _key(c: m.Contribution) -> tuple[int, int, int, int]:
  return c.island, c.incarnation, c.fragment, c.capture.number


def _lost_broadcasts(syncer: Told, island: Told) -> set[int]:
  """Returns the island's lines with merges from a lost end of the syncer's log."""
  newest = max((x.incarnation for _, x in syncer.digests), default=1)
  rollbacks = rollback.rollbacks_before(newest)
  return {
    number
    for number, x in island.heard
    if (x.fragment, x.version) not in syncer.digests
    and rollback.rollbacks_before(x.version.incarnation) < rollbacks
  }


def compare(syncer: Told, islands: list[Told]) -> None:
  """What was received is what was sent. Raises DifferenceError."""
  for island in islands:
    lost = _lost_broadcasts(syncer, island)
    for number, broadcast in island.heard:
      want = syncer.digests.get((broadcast.fragment, broadcast.version))
      if want != broadcast.digest and number not in lost:
        raise DifferenceError(*island.place(number), broadcast.digest, want)
  sent = {key: x for island in islands for key, x in island.sent.items()}
  # An island whose tape is elsewhere, or was cut short, may have sent more.
  known = {key[:2] for x in islands for key in x.sent} - {
    key for x in islands for key in x.cut
  }
  rounds = {pair for x in islands for pair in x.sent_in}
  for number, got in syncer.got:
    key = _key(got)
    mine = sent.get(key)
    if mine is None and key[:2] not in known:
      continue
    # A rejected capture is sent again in a later round, and `sent` has the last.
    if mine is not None and (key, got.round) in rounds:
      mine = dataclasses.replace(mine, round=got.round)
    want_fields = mine and {x: getattr(mine, x) for x in _GIVEN}
    got_fields = {x: getattr(got, x) for x in _GIVEN}
    if want_fields != got_fields:
      raise DifferenceError(*syncer.place(number), got_fields, want_fields)


def tapes(workdir: pathlib.Path) -> Iterator[pathlib.Path]:
  """Those of the syncer's shards come first, in order."""
  run_dir = RunDir(workdir)
  if run_dir.syncer_tape.exists():
    yield run_dir.syncer_tape
  shard = 1
  while (path := run_dir.shard(shard).syncer_tape).exists():
    yield path
    shard += 1
  yield from run_dir.island_tapes()


def replay(workdir: pathlib.Path, may_end: set[str]) -> list[Told]:
  """All tapes of a run.

  Args:
    workdir: of the run.
    may_end: names of tapes (as `island_2`) whose processes were killed: they
      may end anywhere.

  Raises:
    DifferenceError: with file, line, what is there and what should be.
    MalformedLineError, OSError: as `replay_tape`.
  """
  told = [replay_tape(path) for path in tapes(workdir)]
  for one in told:
    if not one.ended and one.path.stem not in may_end:
      raise DifferenceError(*one.place(one.lines + 1), 'the end', 'more lines')
  for syncer, islands in _by_shard(told):
    compare(syncer, islands)
  return told


def _by_shard(told: list[Told]) -> Iterator[tuple[Told, list[Told]]]:
  """Yields each shard, and the islands with only its broadcasts."""
  syncers = [x for x in told if x.path.stem == tape_records.SYNCER]
  for shard, syncer in enumerate(syncers):
    islands = [
      x._replace(
        heard=[(k, sent) for k, sent in x.heard if x.shards[k] == shard]
      )
      for x in told[len(syncers) :]
    ]
    yield syncer, islands


DIFFERENT = 1


def killed(workdir: pathlib.Path) -> set[str]:
  """Tapes whose writers ended before their machines did."""
  path = RunDir(workdir).processes
  if not path.exists():
    return set()
  names = set()
  for row in process_table.read_processes(path):
    if process_table.is_bad_exit(row.get('exit')) or row.get('exit') is None:
      role = row.get('role')
      names.add(role if role == 'syncer' else f'{role}_{row.get("index")}')
  return names


def main(
  workdir: pathlib.Path, reproduce: Callable[[], int] | None = None
) -> int:
  """Prints a line for each tape; returns the exit code.

  Args:
    workdir: of the run.
    reproduce: does the run's merges again, and returns their number.

  Raises:
    UserError: there is nothing to replay.
  """
  if not list(tapes(workdir)):
    raise UserError(
      [
        Problem(
          f'--workdir={workdir}', 'no tapes', 'the folder of a run',
          'tapes are DIR/tape/*.jsonl',
        )
      ]
    )  # fmt: skip
  began = time.monotonic()
  try:
    told = replay(workdir, killed(workdir))
    releases = [x.release for one in told for x in one.gaps if x.release]
    merges = reproduce() if reproduce is not None and not releases else None
  except (DifferenceError, ValueError, OSError) as e:
    print(f'DIFFERENT {e}')  # noqa: T201
    return DIFFERENT
  if releases and not any(x.events for x in told):
    got = 'event logs that were written under other rules'
    fix = f'replay them with {releases[0]}'
    raise UserError([Problem(f'--workdir={workdir}', got, '', fix)])
  for one in told:
    is_shard = one.path.is_relative_to(RunDir(workdir).shards)
    name = one.path.relative_to(workdir) if is_shard else one.path.name
    end = '' if one.ended else ', ends where its process was killed'
    print(  # noqa: T201
      f'{name}: {one.events} events and {one.decisions} decisions, '
      f'the same{end}'
    )
    for gap in one.gaps:
      print(  # noqa: T201
        f'{name}: NOT VERIFIED from {gap.begin_s:.1f} s to {gap.end_s:.1f} s, '
        f'because {gap.cause}'
      )
  lost = sum(
    len(_lost_broadcasts(syncer, x))
    for syncer, islands in _by_shard(told)
    for x in islands
  )
  if lost:
    print(  # noqa: T201
      f'NOT VERIFIED: {lost} broadcasts, whose merges were lost with the '
      "syncer's machine before they reached the bucket"
    )
  heard = sum(len(x.heard) for x in told) - lost
  got = sum(len(x.got) for x in told)
  print(  # noqa: T201
    f'{got} contributions are those sent, {heard} broadcasts those merged, '
    f'{time.monotonic() - began:.1f} s'
  )
  if merges is not None:
    print(f'{merges} merges done again, the same bits each')  # noqa: T201
  return 0
