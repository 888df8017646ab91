"""Metrics rows: JSON lines and, where wanted, TensorBoard scalars.

A row is handed to the operating system when it is written, so no row waits
for the next one. What may wait are the steps that an island folds into one
row; a small thread writes that row within a second even if no step follows.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
import contextlib
import copy
import logging
import math
import os
import threading
import time
from typing import Any, NamedTuple, Protocol

from diloco_jax.telemetry import event_file
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars

STEPS_MAX = 10  # steps in a row
# Of a row. Steps of a quarter of a second and more have rows of their own.
AGE_MAX_S = 0.2
_STEADY_FACTOR = 1.25  # Between the times of two steps at a steady pace.
QUEUE_MAX = 64  # rows waiting to be written
TENSORBOARD_FLUSH_S = 5.0
_REOPEN_S = 60.0  # After a failure to write an event file.

# The axes and the identity of a row are no curves of their own.
_NOT_SCALARS = ('t_s', 'step', 'steps', 'global_step', 'incarnation')


class _TensorBoard:
  """Scalars of rows as one event file, written by the calling thread."""

  def __init__(self, folder: str | os.PathLike) -> None:
    self._is_resuming = os.path.exists(folder)
    self._writer = event_file.EventFile(folder)
    self._flushed_at = -math.inf

  def _discard_repeated(self, fields: jsonl.Row) -> None:
    """Keeps curves from doubling back after a rollback or a resume."""
    if 'abandoned_after' in fields:
      self._writer.restart(fields['abandoned_after'] + 1)
    elif self._is_resuming and 'eval_loss' in fields:
      self._is_resuming = False
      self._writer.restart(fields.get('global_step') or 0)
    elif self._is_resuming and 'step' in fields and fields.get('steps'):
      self._is_resuming = False
      # An island without a checkpoint counts from 0, but repeats nothing.
      if before := fields['step'] - fields['steps']:
        self._writer.restart(before + 1)

  def row(self, fields: dict[str, Any]) -> None:
    self._discard_repeated(fields)
    values = {
      name: value
      for name, value in fields.items()
      if name not in _NOT_SCALARS
      and isinstance(value, (int, float))
      and not isinstance(value, bool)
    }
    if not values:
      return
    step = fields.get('step', fields.get('global_step')) or 0
    self._writer.scalars(int(step), values)
    now = time.monotonic()
    if now - self._flushed_at >= TENSORBOARD_FLUSH_S:
      self._writer.flush()
      self._flushed_at = now

  def flush(self) -> None:
    self._writer.flush()


class MetricsWriter:
  """Writes rows. A full disk costs rows, counted, and never the training."""

  def __init__(
    self,
    path_jsonl: str | os.PathLike,
    tensorboard_dir: str | os.PathLike | None = None,
  ) -> None:
    self._path = path_jsonl
    self._file = jsonl.LineFile(path_jsonl)
    self._tensorboard = (
      _TensorBoard(tensorboard_dir) if tensorboard_dir else None
    )
    self._tensorboard_dir = tensorboard_dir
    self._reopen_at = math.inf
    self.rows_lost = 0
    # Returns further fields for a row, on the thread that writes it.
    self.derived: Callable[[Mapping[str, object]], dict[str, float]] | None
    self.derived = None

  def row(self, **fields: Any) -> None:
    """Writes one row; `t_s` is in seconds since the run's start.

    Fields are JSON values or NumPy scalars; NaN and infinity become null.
    """
    assert 't_s' in fields, sorted(fields)
    if self.derived is not None:
      fields |= self.derived(fields)
    fields = jsonl.finite(fields)
    try:
      self._file.append(jsonl.encode_line(fields))
    except OSError as e:
      self.rows_lost += 1
      if self.rows_lost == 1:
        logging.warning('metrics rows are lost: %s: %s', self._path, e)
    try:
      if self._tensorboard_dir and time.monotonic() >= self._reopen_at:
        self._reopen_at = math.inf
        self._tensorboard = _TensorBoard(self._tensorboard_dir)
      if self._tensorboard is not None:
        self._tensorboard.row(fields)
    except OSError as e:
      logging.warning('TensorBoard scalars are lost: %s: %s', self._path, e)
      with contextlib.suppress(OSError):
        self.flush()
      # Readers stop at a torn record, so later ones need a new file.
      self._tensorboard = None
      self._reopen_at = time.monotonic() + _REOPEN_S

  def flush(self) -> None:
    """Hands the TensorBoard scalars to the operating system. Raises OSError."""
    if self._tensorboard is not None:
      self._tensorboard.flush()

  def release(self) -> None:
    """Closes the file until the next row."""
    self._file.release()

  def close(self) -> None:
    self._file.close()
    try:
      self.flush()
    except OSError as e:
      logging.warning('TensorBoard scalars are lost: %s: %s', self._path, e)
    self._tensorboard = None


class RowWriter(Protocol):
  """Takes rows, as `MetricsWriter` does."""

  def row(self, **fields: object) -> None: ...

  def close(self) -> None: ...


class DataTimes(NamedTuple):
  """What batches have cost an island so far; each only grows."""

  wait_s: float = 0.0  # that it waited for them
  work_s: float = 0.0  # that making them took, divided among the workers
  restarts: int = 0  # of workers


class _Fold:
  """The steps of the next row."""

  __slots__ = (
    'age_s', 'at_s', 'began_s', 'data', 'exchange_s', 'is_steady', 'loss_sum', 'losses',
    'metrics', 'state', 'step', 'steps', 'time_s', 'tokens',
  )  # fmt: skip

  def __init__(self, began_s: float, state: str) -> None:
    self.began_s = self.at_s = began_s
    self.state = state
    self.is_steady = True
    self.steps = self.losses = 0
    self.loss_sum = self.exchange_s = self.time_s = 0.0
    self.step = self.tokens = 0
    self.age_s: float | None = None
    self.data = DataTimes()
    self.metrics: deque[scalars.Scalars] = deque(maxlen=STEPS_MAX)


class IslandMetrics:
  """Folds an island's steps into rows of up to 10 steps or 0.2 s.

  A row has: t_s (when its last step finished), incarnation, step and tokens
  (cumulative), steps and row_tokens (of this row), loss (mean), exchange_s
  (maximum), step_time_s (mean), tokens_per_s, state, anchors_age_s, and of the
  batches: data_wait_s (sum), data_tokens_per_s (that could be made),
  data_restarts (of workers, cumulative). The steps' own metrics follow, as
  `scalars.train_fields` names them.

  A step that follows a pause longer than a row gets its own row, so that the
  gap can be seen. A row without steps tells of a state, or of a time in which
  the device finished none.

  Brief rows may be older than 0.2 s while their steps keep a steady pace. Stalls
  and pauses still get their own rows, from which the summary computes goodput.
  """

  def __init__(
    self,
    writer: RowWriter,
    incarnation: int,
    clock: Callable[[], float],
    *,
    step: int = 0,
    tokens: int = 0,
    background: bool = True,
    brief: bool = False,
  ) -> None:
    """Starts the writing thread.

    Args:
      writer: closed together with this object.
      incarnation: of the island.
      clock: seconds since the run's start.
      step: cumulative steps so far, of a restored island.
      tokens: cumulative tokens likewise.
      background: write from a thread. Without it `step` writes full rows and
        `flush` the rest: for virtual time, where no thread may decide what a
        row holds.
      brief: Whether to write brief rows.
    """
    self._writer = writer
    self._incarnation = incarnation
    self._brief = brief
    self._stepped_at = self._step_time_s = 0.0  # Of the last finished step.
    self._clock = clock
    self._tokens = tokens
    self._step = step
    self._data = DataTimes()
    self._fold: _Fold | None = None
    self._has_warned = False
    self._skipped: list[dict[str, Any]] = []  # Steps that are in no row yet.
    self._queue: deque[dict[str, Any]] = deque()
    self._changed = threading.Condition()
    self._closing = False
    self._thread: threading.Thread | None = None
    if background:
      self._thread = threading.Thread(
        target=self._run, name='metrics', daemon=True
      )
      self._thread.start()

  def step(
    self,
    step: int,
    tokens: int,
    loss: float | None,
    exchange_s: float,
    step_time_s: float,
    state: str = 'training',
    anchors_age_s: float | None = None,
    data: DataTimes = DataTimes(),  # noqa: B008
    ago_s: float = 0.0,
    metrics: scalars.Scalars | None = None,
  ) -> None:
    """What stands after one `island.step`.

    Args:
      step: cumulative inner steps that the device has finished; usually one
        more than before, but it may be none or several.
      tokens: cumulative tokens of those.
      loss: of the last of them, a host number.
      exchange_s: spent in `island.step`, less the wait for the step itself.
      step_time_s: mean of the newly finished steps.
      state: what the island says that it is doing.
      anchors_age_s: since a fragment was adopted last.
      data: what batches have cost.
      ago_s: Seconds since the step finished, spent on the run's final merges.
      metrics: Scalars of the last finished step. They may be on a device, and
        are read when the row is written.
    """
    now = self._clock() - ago_s
    with self._changed:
      fold = self._fold
      rise = step - (self._step if fold is None else fold.step)
      assert rise >= 0, (step, rise)
      is_steady = self._brief and self._keeps_pace(now, rise, step_time_s)
      if fold is not None and (
        (now - fold.began_s >= AGE_MAX_S and not (is_steady and fold.is_steady))
        or state != fold.state
        or fold.steps + rise > STEPS_MAX
      ):
        self._finish_row()
      fold = self._fold
      if fold is None:
        fold = self._fold = _Fold(now, state)
        self._changed.notify()
      fold.state = state
      fold.is_steady &= is_steady
      fold.step, fold.tokens = step, tokens
      fold.age_s = anchors_age_s
      fold.data = data
      if exchange_s > fold.exchange_s:
        fold.exchange_s = exchange_s
      if rise:
        fold.at_s = self._stepped_at = now
        self._step_time_s = step_time_s
        fold.steps += rise
        fold.time_s += step_time_s * rise
        if loss is not None:
          fold.loss_sum += loss * rise
          fold.losses += rise
        if metrics:
          fold.metrics.append(metrics)
      if fold.steps >= STEPS_MAX:
        self._finish_row()
    if self._thread is None:
      self._write_rows()

  def _keeps_pace(self, now: float, steps: int, step_time_s: float) -> bool:
    """Returns whether steps took as long as the last one, without a pause."""
    if not steps:
      return True
    longest_s = max(step_time_s, (now - self._stepped_at) / steps)
    return (
      longest_s / _STEADY_FACTOR
      <= self._step_time_s
      <= step_time_s * _STEADY_FACTOR
    )

  def fork(self, writer: RowWriter) -> 'IslandMetrics':
    """Returns a copy that writes elsewhere. Neither may have a thread."""
    assert self._thread is None
    other = copy.copy(self)
    other._writer, other._has_warned = writer, True
    other._skipped, other._queue = list(self._skipped), deque()
    if (fold := copy.copy(self._fold)) is not None:
      fold.metrics = copy.copy(fold.metrics)
      other._fold = fold
    return other

  def skip(self, step: int, samples: Iterable[Sequence[int]]) -> None:
    """Adds a skipped step and its sample ranges to the row that will hold it."""
    with self._changed:
      self._skipped.append({'step': step, 'samples': [*map(list, samples)]})

  def flush(self) -> None:
    """Ends the current row."""
    with self._changed:
      if self._fold is not None:
        self._finish_row()
    if self._thread is None:
      self._write_rows()

  def close(self) -> None:
    """Writes what is left and closes the writer."""
    with self._changed:
      if self._closing:
        return
      self._closing = True
      self._changed.notify()
    if self._thread is not None:
      self._thread.join()
    with self._changed:
      while self._fold is not None or self._queue:
        self._write_rows()
        if self._fold is not None:
          self._finish_row()
    self._writer.close()

  def _finish_row(self) -> None:
    """Queues the row. While the queue is full the row takes in more steps."""
    fold = self._fold
    assert fold is not None
    if len(self._queue) >= QUEUE_MAX:
      return
    added = fold.tokens - self._tokens
    work_s = fold.data.work_s - self._data.work_s
    skipped = [x for x in self._skipped if x['step'] <= fold.step]
    del self._skipped[: len(skipped)]
    self._queue.append(
      {
        't_s': round(fold.at_s, 6),
        'incarnation': self._incarnation,
        'step': fold.step,
        'steps': fold.steps,
        'tokens': fold.tokens,
        'row_tokens': added,
        'loss': fold.loss_sum / fold.losses if fold.losses else None,
        'exchange_s': round(fold.exchange_s, 7),
        'step_time_s': round(fold.time_s / fold.steps, 7)
        if fold.steps
        else None,
        'tokens_per_s': round(added / fold.time_s, 1)
        if fold.time_s > 0
        else None,
        'state': fold.state,
        'anchors_age_s': fold.age_s,
        'data_wait_s': round(fold.data.wait_s - self._data.wait_s, 6),
        'data_tokens_per_s': round(added / work_s, 1) if work_s > 0 else None,
        'data_restarts': fold.data.restarts,
        'metrics': fold.metrics,
      }
      | ({'steps_skipped': len(skipped), 'skipped': skipped} if skipped else {})
    )
    self._step, self._tokens = fold.step, fold.tokens
    self._data = fold.data
    self._fold = None
    self._changed.notify()

  def _write_rows(self) -> None:
    while self._queue:
      row = self._queue.popleft()
      own = scalars.train_fields(row.pop('metrics'))
      self._writer.row(**row, **own)
      if own.get(scalars.TRAIN + scalars.GRAD_LIMITED) and not self._has_warned:
        self._has_warned = True
        logs.tell(
          logs.WARNING,
          "a gradient was scaled down, because it dwarfed its island's earlier"
          f' ones (by step {row["step"]}); check the data, or set'
          ' sync.guards=false if that is intended',
        )

  def _run(self) -> None:
    while True:
      with self._changed:
        while not self._queue and not self._closing:
          fold = self._fold
          if fold is None:
            self._changed.wait()
            continue
          due_s = fold.began_s + AGE_MAX_S
          if fold.is_steady:  # The row waits until the next step is overdue.
            due_s = max(due_s, fold.at_s + 2 * self._step_time_s)
          left_s = due_s - self._clock()
          if left_s <= 0:
            self._finish_row()
          else:
            self._changed.wait(left_s)
        if self._closing and not self._queue:
          return
      self._write_rows()
