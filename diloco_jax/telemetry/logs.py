"""Writes log lines as text or JSON, and describes the syncer's decisions."""

from collections.abc import (
  Callable,
  Container,
  Iterable,
  Iterator,
  Mapping,
  Sequence,
)
import contextlib
import datetime
import functools
import json
import logging
import sys
import time
from typing import Any, TextIO

from diloco_jax.host.fs import room
from diloco_jax.protocol import messages
from diloco_jax.protocol.syncer.data.epochs import Usage
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import participants
from diloco_jax.telemetry.event_log import tape_records

Row = Mapping[str, Any]


# Numbers for people.


def count_text(value: float | None) -> str:
  """1234567 -> '1.23M'."""
  if value is None:
    return '-'
  for limit, letter in ((1e12, 'T'), (1e9, 'G'), (1e6, 'M'), (1e3, 'k')):
    if abs(value) >= limit:
      return f'{value / limit:.3g}{letter}'
  return f'{value:.3g}'


def bytes_text(value: float | None) -> str:
  return '-' if value is None else f'{count_text(value)}B'


def duration_text(seconds: float | None) -> str:
  """3725 -> '1h02m'; 65 -> '1m05s'."""
  if seconds is None:
    return '-'
  whole = round(seconds)
  if whole >= 3600:
    return f'{whole // 3600}h{whole % 3600 // 60:02d}m'
  if whole >= 60:
    return f'{whole // 60}m{whole % 60:02d}s'
  return f'{whole}s'


def number_text(value: float | None, form: str) -> str:
  return '-' if value is None else format(value, form)


# Decisions as sentences.


def _pace_warning(line: Row) -> str:
  told = (
    f'warning: fragments are merged every {line.get("reached")} steps'
    f' instead of every {line.get("period")}, because a round takes'
    f' {line.get("round_steps")} steps'
  )
  overlap = line.get('overlap_that_would_do')
  stride = line.get('stride_that_would_do')
  remedies = []
  if overlap is not None:
    remedies.append(f'sync.overlap={overlap}')
  if stride is not None:
    remedies.append(f'a sync.period of {stride} times sync.fragments')
  return f'{told}; try {", or ".join(remedies)}' if remedies else told


def _who(line: Row) -> str:
  island = line.get('island')
  if isinstance(island, int) and island < 0:
    return 'evaluator'
  return f'island {participants.label(island, line.get("name"))}'


def islands_text(
  islands: Iterable[int], names: Mapping[int, str] | None = None
) -> str:
  """Returns 'island 0' or 'islands 0, 2 (site-b)', and shortens a long list."""
  labels = [participants.label(k, (names or {}).get(k)) for k in islands]
  more = f' and {len(labels) - 4} others' if len(labels) > 4 else ''
  return f'island{"s" * (len(labels) > 1)} {", ".join(labels[:4])}{more}'


REPEATS_MAX = 3  # A site may have this many times the epochs of another one.


def repetitions(
  line: Row, names: Mapping[int, str] | None = None
) -> Iterator[str]:
  """Yields a warning for each site that repeats its data far more than another."""
  data = [Usage(*x) for x in line.get('data', ())]
  least = min(((x.read + x.unread) / x.rows for x in data), default=0)
  for x in data:
    if x.read / x.rows > max(2, REPEATS_MAX * least):
      yield (
        f'the data of {islands_text(x.islands, names)} repeats {x.read / x.rows:,.1f}'
        f' times while another site has {least:.2f} epochs, so the model may overfit'
        ' it; set data.epochs instead of steps'
      )


def _data_plan(line: Row) -> str:
  plans = (
    f'{x.read / x.rows:,.2f} epochs of {x.rows:,} rows on {islands_text(x.islands)}'
    for x in map(Usage._make, line.get('data', ()))
  )
  return f'. {PREFIX}'.join(
    [f'planned: {"; ".join(plans)}', *repetitions(line)]
  )


_WARNINGS = {
  'large_updates': 'sends much larger updates than its peers. They keep their'
  ' weight, because it may have more to learn; if not, check its learning rate'
  ' and its hardware',
  'risen': 'sends much larger updates than it did before, unlike its peers. They'
  ' keep their weight; check its data and its hardware',
  'worse': 'has a training loss far above that of islands with the same data. Its'
  ' updates keep their weight; check its learning rate and its hardware',
  'idle_in_quorum': 'idles between its steps so that its data lasts, and rounds'
  ' wait for it to reach their quorum; lower sync.quorum to the number of large'
  ' sites',
  'uplink': 'takes part in fewer merges because its uplink is too slow',
  'downlink': 'takes part in fewer merges because its downlink is too slow',
  'left_out': 'trains but is left out of the merges',
  'updates': 'sends much larger updates than its peers, so they get less weight;'
  ' check its learning rate and its hardware',
}


def _less_traffic(line: Row, ways: Sequence[str]) -> str:
  """Advises the codecs that the run lacks, as far as the line says."""
  codecs = [f'sync.{x}=int4' for x in ways if x in line.get('compressible', ())]
  return f'try {", ".join(codecs) or "a faster link"} or a longer sync.period'


def moments_skipped(island: int, entry: str) -> str:
  """Returns the sentence for an island that does without a peer's moments."""
  which = 'fresh optimizer moments'
  if entry == messages.OWN_CHECKPOINT:
    which = 'the optimizer state of its old checkpoint'
  return (
    f"island {island} starts with {which}, because a peer's would take too long"
    ' to arrive; sync.limits.donation_s allows more time'
  )


def warning_of(line: Row) -> str:
  """Returns the sentence for an `island_warning` of the syncer."""
  cause, refusal = line.get('cause', ''), line.get('refusal')
  text = f'{_who(line)} {_WARNINGS.get(cause, cause)}'
  if line.get('data_may_differ'):
    return (
      f'{_who(line)} has a training loss far above that of its peers, and its'
      ' updates keep their weight. That is expected if it has harder data'
    )
  if way := {'uplink': 'upload', 'downlink': 'download'}.get(cause):
    return f'{text}; {_less_traffic(line, [way])}'
  if cause != 'left_out':
    return text
  if refusal == 'stale':
    return f'{text}; raise sync.staleness_max'
  if refusal and refusal not in messages.UNJUDGED:
    return f'{text}, because its updates are rejected: {refusal}'
  return f'{text}; {_less_traffic(line, ["upload", "download"])}'


def stall_of(line: Row) -> str:
  """Returns the sentence for a fragment that has stopped merging."""
  shard = f' of shard {line["shard"]}' if line.get('shard') else ''
  text = (
    f'fragment {line.get("fragment")}{shard} has stopped merging, because its'
    f' updates are rejected: {line.get("reason")}'
  )
  if line.get('reason') != 'outlier':
    return text
  return (
    f'{text}; check the data and the learning rate, or set sync.guards=false if'
    ' such large updates are intended'
  )


def _vacant_parts(line: Row) -> str:
  """Returns the sentence for a change of the parts that have no island."""
  vacant = line.get('vacant', ())
  if not vacant:
    return 'every part of the upload filter has an island again'
  noun = 'part' if len(vacant) == 1 else 'parts'
  return (
    f'{PREFIX}no island trains {noun} {", ".join(map(str, vacant))} of the upload'
    f' filter, where island k has the part k % {line.get("parts")}; restart an island,'
    ' or add one'
  )


def is_routine(line: Row) -> bool:
  """Returns whether this is a contribution that merely missed its round."""
  return line['kind'] == 'refused' and line.get('reason') in messages.UNJUDGED


_ENTRIES: dict[object, str] = {
  messages.OWN_CHECKPOINT: ', from its checkpoint',
  messages.PEER_STATE: ", from a peer's state",
  messages.PARAMETERS_ONLY: ', from the global parameters',
}
_ENDINGS: dict[object, str] = {
  'steps': 'step budget reached',
  'token_budget': 'token budget reached',
  'trace_ended': 'the trace has no machine left',
}


def _incarnation(line: Row) -> str:
  """The numbers jump after a restore, and then no longer count the starts."""
  number = line.get('incarnation') or 0
  return (
    'after a restore or a reboot' if number > 1000 else f'incarnation {number}'
  )


def _ending(reason: object) -> str:
  if reason in _ENDINGS:
    return f'finished: {_ENDINGS[reason]}'
  return f'stopped: {reason}'


SENTENCES: dict[str, Callable[[Row], str]] = {
  'run_started': lambda x: (
    f'{"training" if x.get("one_program") else "syncer"} started ({_incarnation(x)})'
  ),
  'started_without': lambda x: (
    f'warning: started without {x.get("missing")} of the islands'
  ),
  'joined': lambda x: (
    f'{_who(x)} joined ({_incarnation(x)}{_ENTRIES.get(x.get("entry"), "")})'
  ),
  'left': lambda x: f'{_who(x)} left: {x.get("reason")}',
  'lapsed': lambda x: (
    f'{_who(x)} is absent: its connection has closed'
    if x.get('disconnected')
    else f'{_who(x)} lapsed: no progress for {x.get("silent_s")} s'
  ),
  'moments_skipped': lambda x: moments_skipped(x.get('island'), x.get('entry')),
  'readmitted': lambda x: f'{_who(x)} rejoined',
  'samples_returned': lambda x: f'{_who(x)} is absent: its data is reassigned',
  'quarantined': lambda x: f'{_who(x)} quarantined after repeated rejections',
  'refused': lambda x: (
    f'{_who(x)}: contribution to fragment {x.get("fragment")} rejected:'
    f' {x.get("reason")}'
  ),
  'hello_refused': lambda x: (
    f'a request to join was rejected: {x.get("detail") or x.get("reason")}'
  ),
  'pace_warning': _pace_warning,
  'data_plan': _data_plan,
  'waiting_for_data': lambda x: (
    f'waiting up to {duration_text(x.get("wait_s"))} for'
    f' {islands_text(x.get("islands", ()))}, whose data is not read yet; much smaller'
    ' sites pause meanwhile. Revoking an invitation ends the wait for it'
  ),
  'data_changed': lambda x: (
    f'{PREFIX}the training data of {_who(x)} has changed after'
    f' {x.get("epochs", 0):.2f} epochs. Its {x.get("rows", 0):,} rows are read from'
    ' the start, including those that it has trained on'
  ),
  'shard_shared': lambda x: (
    f'{PREFIX}{_who(x)} shares data shard {x.get("lane")} with another island,'
    ' because it does not declare its data; if they have the same data, raise'
    ' sync.islands_max'
  ),
  'reference_raised': lambda x: (
    f'larger updates of fragment {x.get("fragment")} are accepted from now on,'
    ' because all islands have repeated them'
  ),
  'fragment_stalled': lambda x: PREFIX + stall_of(x),
  'parts_vacant': _vacant_parts,
  'island_warning': lambda x: PREFIX + warning_of(x),
  'checkpoint_unused': lambda x: (
    f'{PREFIX}data parallelism continues from the model of step'
    f' {x.get("global_step")} without the optimizer state of that step, because'
    f' {"its checkpoint is older" if x.get("is_older") else "it has no usable checkpoint"}'
  ),
  'quorum_warning': lambda x: (
    f'warning: merged {x.get("merged")} of the islands instead of sync.quorum='
    f'{x.get("quorum")}, because the others are absent or late'
  ),
  'eval': lambda x: (
    'final '
    * bool(x.get('final'))
    + f'eval at step {x.get("global_step")}{f" on {_who(x)}" * ("site" in x)}:'
    f' loss {number_text(x.get("eval_loss"), ".4f")}'
    + (
      f', accuracy {x["eval_accuracy"]:.4f}'
      if x.get('eval_accuracy') is not None
      else ''
    )
  ),
  'draining': lambda x: 'merging every fragment one last time',
  'reopened': lambda x: (
    f'training continues: {x.get("steps_left")} steps were lost with an island'
  ),
  'preempted': lambda x: (
    'syncer preempted: its islands carry on until it is started again'
  ),
  'finished': lambda x: (
    f'{_ending(x.get("reason"))},'
    f' global step {x.get("global_step")}, {x.get("merges")} merges'
  ),
}


NAME = 'diloco_jax'
LOG = 'log'  # the event of a line that only has a text
WARNING = 'warning'
FAILED = 'failed'
LENGTHENED = 'steps are lengthened: '  # The launcher also prints such lines.
PREFIX = 'warning: '  # of such a line for people
# Where a machine began and ended: for replay.
SILENT = (tape_records.MACHINE, tape_records.CLOSED)


class _JsonHandler(logging.StreamHandler):
  """Writes {time, role, index, level, event, text, fields} a line."""

  def __init__(self, stream: TextIO, role: str, index: int) -> None:
    super().__init__(stream)
    self.of = {'role': role, 'index': index}

  def format(self, record: logging.LogRecord) -> str:
    """One line, whatever is in the record."""
    when = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
    line = {
      'time': when.isoformat(timespec='milliseconds'),
      **self.of,
      'level': record.levelname.lower(),
      'event': getattr(record, 'event', LOG),
      'text': record.getMessage(),
      'fields': getattr(record, 'fields', {}),
    }
    if record.exc_info:
      trace = logging.Formatter().formatException(record.exc_info)
      line['fields'] = {**line['fields'], 'trace': trace}
    return jsonl.encode_line(line).decode().rstrip('\n')


def begin_json(role: str, index: int, stream: TextIO | None = None) -> None:
  """From now on this process writes JSON lines.

  Args:
    role: launcher, syncer, island.
    index: of the island; 0 for others.
    stream: None: stderr.
  """
  root = logging.getLogger()
  # Libraries may have set up lines of their own; each would come twice.
  for handler in list(root.handlers):
    if type(handler) in (logging.StreamHandler, _JsonHandler):
      root.removeHandler(handler)
  root.addHandler(_JsonHandler(stream or sys.stderr, role, index))
  logging.getLogger(NAME).setLevel(logging.INFO)


def name_island(index: int) -> None:
  """An island knows its index for sure once it has joined."""
  for handler in logging.getLogger().handlers:
    if isinstance(handler, _JsonHandler) and handler.of['role'] == 'island':
      handler.of['index'] = index


def is_json() -> bool:
  """Whether `begin_json` was called."""
  handlers = logging.getLogger().handlers
  return any(isinstance(x, _JsonHandler) for x in handlers)


@contextlib.contextmanager
def _unless_disk_is_full() -> Iterator[None]:
  """A line that does not fit into a redirected output must not end a run."""
  try:
    yield
  except OSError as error:
    if error.errno not in room.NO_ROOM:
      raise


# The lines that each open `each_warning_once` has seen, in any thread.
_scopes: dict[object, set[str]] = {}
_UNREPEATED = (WARNING, 'algorithm', 'departure', 'setup')
_omitted: list[Container[str]] = []


@contextlib.contextmanager
def each_warning_once() -> Iterator[None]:
  """Omits the repetitions of a warning or a description of the run, within a call."""
  _scopes[key := object()] = set()
  try:
    yield
  finally:
    del _scopes[key]


@contextlib.contextmanager
def omitting(*events: str) -> Iterator[None]:
  """Prints no line about these events within the block."""
  _omitted.append(events)
  try:
    yield
  finally:
    _omitted.remove(events)


def is_omitted(event: str) -> bool:
  return any(event in x for x in _omitted)


def _is_repeated(text: str) -> bool:
  scopes = list(_scopes.values())
  is_known = any(text in x for x in scopes)
  for scope in scopes:
    scope.add(text)
  return is_known


def tell(
  event: str,
  text: str,
  fields: Mapping[str, Any] | None = None,
  to: Callable[[str], Any] | None = None,
) -> None:
  """One line about something that happened.

  Args:
    event: what, in a word; `WARNING` is passed on by whoever started this.
    text: the same for people, in one line.
    fields: JSON values.
    to: takes the text where people read it; None: it is printed.
  """
  if is_omitted(event) or (event in _UNREPEATED and _is_repeated(text)):
    return
  if is_json():
    level = logging.WARNING if event == WARNING else logging.INFO
    extra = {'event': event, 'fields': dict(fields or {})}
    logging.getLogger(NAME).log(level, '%s', text, extra=extra)
  elif to is not None:
    with _unless_disk_is_full():
      to(text)
  else:
    prefix = PREFIX if event == WARNING else ''
    stream = sys.stderr if event in (WARNING, FAILED) else sys.stdout
    # One write, so that the lines of threads do not mix.
    with _unless_disk_is_full():
      print(f'{prefix}{text}\n', end='', file=stream, flush=True)


def remark(event: str, text: str) -> None:
  """Like `tell`, but keeps standard output free for a command's results."""
  tell(event, text, to=lambda line: sys.stderr.write(f'{line}\n'))


class Wait:
  """Says what a wait is for once it has lasted a while, and then every minute."""

  FIRST_S = 12.0

  def __init__(self) -> None:
    self._due = time.monotonic() + self.FIRST_S

  def explain(self, what: str, to: Callable[[str], None] | None = None) -> None:
    if time.monotonic() >= self._due:
      self._due = time.monotonic() + 60
      (to or functools.partial(remark, 'waiting'))(f'waiting for {what}')


def decide(line: Mapping[str, Any]) -> None:
  """A line of the tape: every one as JSON, those worth a sentence for people."""
  kind = line['kind']
  if kind in SILENT:
    return
  text = ''
  if kind in SENTENCES and not is_routine(line):
    text = SENTENCES[kind](line)
  if is_json():
    tell(kind, text, {key: x for key, x in line.items() if key != 'kind'})
  elif text:
    tell(kind, f'[{duration_text(line["t_s"]):>6}] {text}')


def decide_warnings(line: Mapping[str, Any]) -> None:
  """Like `decide`, for a run that only reports departures from its settings."""
  if line['kind'] in (
    'pace_warning',
    'quorum_warning',
    'data_changed',
    'waiting_for_data',
    'started_without',
    'island_warning',
    'fragment_stalled',
    'checkpoint_unused',
    'parts_vacant',
  ):
    tell(WARNING, SENTENCES[line['kind']](line).removeprefix(PREFIX))


def plain(line: str) -> str:
  """The text of a line, whichever way it was written."""
  if not line.startswith('{'):
    return line
  try:
    told = json.loads(line)
    prefix = PREFIX if told['event'] == WARNING else ''
    return f'{prefix}{told["text"]}'
  except (ValueError, KeyError, TypeError):
    return line
