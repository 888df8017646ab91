"""Records a participant's tape and metrics.

In real runs a thread writes the tape. Events and actions are frozen, so they
are handed over as they are and turned into text off the step's path. A durable
line is on disk before its callback runs; lines keep their order.
"""

from collections.abc import Callable, Iterator
import contextlib
import logging
import math
import pathlib
import queue
import threading
from typing import Any

from diloco_jax.config.schema import RunConfig
from diloco_jax.host.clock import Clock
from diloco_jax.host.fs.room import NO_ROOM
from diloco_jax.protocol import actions as a
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.telemetry.event_log import tape_recovery
from diloco_jax.telemetry.event_log.tape_segments import Sealing
from diloco_jax.telemetry.metrics import MetricsWriter

# Lines waiting to be written. Beyond, a syncer waits for the disk, and the tape
# of an island ends.
QUEUE_MAX = 100_000
# Lines that nobody waits for are written together: at a step boundary their
# thread would take turns with the training thread.
BATCH_S = 0.05
ROOM_EVERY_S = 0.5  # a full disk is tried again
CLOSE_S = 30.0

_Item = tuple[float, str, Any, Callable[[], None] | None]


def open_metrics(
  workdir: pathlib.Path, who: str, tensorboard: bool = False
) -> MetricsWriter:
  """Returns the writer of one participant's metrics."""
  run_dir = RunDir(workdir)
  events = run_dir.tensorboard_of(who) if tensorboard else None
  return MetricsWriter(run_dir.metrics_of(who), events)


def sealing_of(run: RunConfig) -> Sealing:
  """Returns how a run's event logs are sealed."""
  return Sealing(
    segment_bytes=math.ceil(run.metrics.tape_segment_mb * 1e6),
    replay_bytes=math.ceil(run.metrics.tape_replay_mb * 1e6),
    records_events=not run.metrics.brief,
  )


def syncer_sealing_of(
  run: RunConfig, path: pathlib.Path, settings: Settings
) -> Sealing:
  """Returns how the log at `path` is sealed, which a syncer recovers from."""
  return tape_recovery.with_cache(sealing_of(run), path, settings)


class DirectRecorder:
  """Records what a machine was fed and what it decided, without a thread."""

  def __init__(self, path: pathlib.Path, sealing: Sealing | None = None):
    path.parent.mkdir(parents=True, exist_ok=True)
    self._writer = tape.TapeWriter(path, sealing)
    self._records_events = sealing is None or sealing.records_events
    self._now = 0.0  # of the newest event
    self._digest = ''
    self._has_begun = False

  def begin_at(self, now: float, fields: dict[str, Any]) -> None:
    """A machine begins, perhaps after another one on the same tape."""
    self._now = now
    self._has_begun = True
    self._put((now, tape_records.MACHINE, {'now': now, **fields}, None))

  def append(self, kind: str, fields: dict[str, Any]) -> None:
    """A decision, for people and for the summary."""
    self._put((self._now, kind, fields, None))

  def record(self, event: a.Event, actions: tuple[a.Action, ...]) -> None:
    """A machine's input, and a digest of its output, for replay.

    What it decided follows, at the time of the event.
    """
    self._now = event.now
    if self._records_events:
      self._put((self._now, tape.EVENT, (event, actions), None))

  def release(self) -> None:
    """Closes the file until the next line. A `Recorder` must not be released."""
    self._writer.release()

  def close(self) -> None:
    self._put((self._now, tape_records.CLOSED, {}, None))
    self._writer.close()

  def _put(self, item: _Item) -> None:
    t_s, kind, content, _ = item
    if kind == tape.EVENT:
      digest, line = tape_records.event_line(self._digest, *content)
      if line is not None:
        self._digest = digest
        self._writer.append_encoded(line)
        return
    self._writer.append(kind, self._fields(kind, content), t_s)

  def _fields(self, kind: str, content: Any) -> dict[str, Any]:
    """Returns the next line's fields, and chains the digest of its machine."""
    if kind == tape.EVENT:
      event, actions = content
      self._digest = tape_records.chained(self._digest, event, actions)
      return tape_records.event_fields(event, actions, self._digest)
    if kind == tape_records.MACHINE:
      self._digest = ''
    return {'digest': self._digest} if kind == tape_records.CLOSED else content


class Recorder(DirectRecorder):
  """Records on a thread of its own."""

  def __init__(
    self,
    path: pathlib.Path,
    clock: Clock,
    on_failure: Callable[[BaseException], None],
    on_line: Callable[[dict[str, Any]], None] | None = None,
    waits: bool = True,
    sealing: Sealing | None = None,
  ):
    """Begins to write.

    Args:
      path: of the tape.
      clock: of the run.
      on_failure: told when nothing can be written any more.
      on_line: told of every decision, by the tape's thread.
      waits: for a disk that cannot keep up; else the tape ends there.
      sealing: How the log is compacted; with None, it is not.
    """
    super().__init__(path, sealing)
    self._clock = clock
    self._on_failure = on_failure
    self._on_line = on_line
    self._now = clock.now()
    self._closing = threading.Event()
    self._urgent = threading.Event()
    self._waits = waits
    self._is_cut = False
    self._queue: queue.Queue[_Item | None] = queue.Queue(QUEUE_MAX)
    self._thread = threading.Thread(target=self._run, name='tape', daemon=True)
    self._thread.start()

  def begin(self, fields: dict[str, Any]) -> float:
    """A machine begins; returns when, by the run's clock."""
    self.begin_at(self._clock.now(), fields)
    return self._now

  def append_durably(
    self, kind: str, fields: dict[str, Any], then: Callable[[], None]
  ) -> None:
    """Call `then`, on the tape's thread, once the line is on disk."""
    self._put((self._now, kind, fields, then))
    self._urgent.set()

  def _put(self, item: _Item) -> None:
    """Hand a line over; after one that was left out, none may follow."""
    if self._is_cut:
      return
    try:
      self._queue.put(item, block=self._waits)
    except queue.Full:
      self._is_cut = True
      logging.error('the tape ends: the disk does not take it')

  def close(self) -> None:
    if self._has_begun:  # Replay refuses the end of a machine without a start.
      self._put((self._now, tape_records.CLOSED, {}, None))
    try:
      self._queue.put(None, timeout=CLOSE_S)
    except queue.Full:  # for lack of room: what is left is given up
      self._closing.set()
      self._queue.put(None)
    self._urgent.set()
    self._thread.join(CLOSE_S)
    self._closing.set()  # no room until now: what is left is not waited for
    self._thread.join(CLOSE_S)
    self._writer.close()

  def _append(
    self, kind: str, fields: dict[str, Any], t_s: float, *, durable: bool
  ) -> None:
    """A line waits for room as long as it takes. Raises other OSErrors."""
    told = False
    while True:
      try:
        self._writer.append(kind, fields, t_s, durable=durable)
        return
      except OSError as error:
        if error.errno not in NO_ROOM or self._closing.is_set():
          raise
        if not told:
          told = True
          logging.error('the tape waits for room: %s', error)
        self._closing.wait(ROOM_EVERY_S)

  def _items(self) -> Iterator[_Item]:
    """What is handed over, until it is closed."""
    while True:
      self._urgent.wait(BATCH_S)
      self._urgent.clear()
      with contextlib.suppress(queue.Empty):
        while True:
          item = self._queue.get_nowait()
          if item is None:
            return
          yield item

  def _run(self) -> None:
    items = self._items()
    try:
      self._write(items)
    except OSError as error:
      # Nothing may be promised any more: a merge is not announced before its
      # line is durable.
      self._on_failure(error)
      for _ in items:  # whoever hands something over must not wait
        pass

  def _write(self, items: Iterator[_Item]) -> None:
    """Until it is closed. Raises OSError where the disk does not take it."""
    for t_s, kind, content, then in items:
      fields = self._fields(kind, content)
      self._append(kind, fields, t_s, durable=then is not None)
      if then is not None:
        then()
      if self._on_line is not None and kind != tape.EVENT:
        # Whoever read what is told may be gone; the tape goes on.
        with contextlib.suppress(OSError):
          self._on_line({'t_s': t_s, 'kind': kind, **fields})


def live_islands(state: s.SyncerState) -> list[s.Island]:
  return [x for k, x in state.islands.items() if k >= 0 and x.status == s.LIVE]


def syncer_row(state: s.SyncerState, now: float) -> dict[str, float]:
  """Returns the metrics that follow from the state, in any runtime."""
  live = live_islands(state)
  # An island's own `tokens` would count again what its checkpoint held.
  token_params = state.totals.forgotten_token_params + sum(
    x.totals.trained - x.totals.carried
    for x in (*state.past, *state.islands.values())
  )
  return {
    't_s': round(now, 3),
    'global_step': state.global_step,
    'merges': state.merges,
    'live': len(live),
    'participating': sum(x.participating for x in live),
    'tokens': state.settings.first_tokens
    + token_params // sum(state.settings.sizes),
    'ending': int(state.is_ending),
    **({'steps': state.length} if state.epochs.steps_left is not None else {}),
    **({'end_step': state.end_step} if state.settings.token_budget > 0 else {}),
  }
