"""Shows the progress of a syncer that a user has started, and what it waits for."""

import collections
from collections.abc import Iterator
import contextlib
import json
import math
import os
import pathlib
import time

from diloco_jax.config.schema import RunConfig
from diloco_jax.host import heartbeat
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs

_RECENT_LINES = 7  # The pace is that of about the last minute.
_LOOK_EVERY_S, _PROGRESS_EVERY_S = 3.0, 10.0
_RECOVERY = 'the islands to reconnect, because they may hold the newest model'


def waiting_for(state: s.SyncerState) -> str:
  """Returns what holds up a syncer, or '' if it trains."""
  here = [
    x
    for x in state.islands.values()
    if x.id >= 0 and x.status not in (s.LEFT, s.LAPSED)
  ]
  limits = state.settings.limits
  if state.phase == s.SEEDING:
    return 'the model to be initialized'
  if state.phase == s.RECOVERING:
    return _RECOVERY
  if state.phase == s.EXPORTING:
    if any(x.report.state == m.EVALUATING for x in here):
      return "the islands' final evaluation"
    return (
      'the islands to save and leave'
      if state.ending.exported
      else 'the model to be saved'
    )
  if not state.first_start.started:
    return (
      f'the start: {sum(x.status == s.READY for x in here)} of {state.settings.islands} islands are ready, and'
      f' training starts at most {logs.duration_text(limits.start_timeout_s)} after the first'
    )
  old = (
    x
    for x in state.rounds.values()
    if state.now - x.opened_at > _PROGRESS_EVERY_S
  )
  if late := sorted({x.island for rnd in old for x in rnd.undecided}):
    return f'an update from {logs.islands_text(late)}'
  if (
    here
    and all(x.report.state != m.TRAINING for x in here)
    and state.phase == s.OPEN
  ):
    return f'the islands, which are {" or ".join(sorted({x.report.state for x in here}))}'
  return ''


class _Console:
  """Follows the syncer's metrics."""

  def __init__(self, run: RunConfig, workdir: pathlib.Path) -> None:
    self._steps = run.steps
    self._tail = jsonl.LineTail(RunDir(workdir).syncer_metrics)
    with contextlib.suppress(OSError):
      self._tail.skip()  # These rows are from before a resume.
    self._step, self._step_at = 0, -math.inf
    self._reported: set[str] = set()  # The waits since the last progress.
    self._recent: collections.deque[jsonl.Row] = collections.deque(
      maxlen=_RECENT_LINES
    )

  def look(self) -> None:
    with contextlib.suppress(OSError, ValueError, LookupError):
      rows = [json.loads(x) for x in self._tail.poll()]
      self._show_progress(rows[-1])
      waits = [self._waits_for(x) for x in rows]
      wait = waits[-1] if all(waits) else ''
      if wait and wait not in self._reported:
        logs.tell('waiting', f'waiting for {wait}')
        self._reported.add(wait)

  def _position(self, row: jsonl.Row) -> str:
    return f'step {row["global_step"]} of {row.get("steps", self._steps)}'

  def _waits_for(self, row: jsonl.Row) -> str:
    wait = str(row.get('waiting_for', ''))
    if row['tokens'] and not (
      row['members'] or row['ending'] or wait == _RECOVERY
    ):
      return (
        f'islands at {self._position(row)}; to finish now and export the'
        f' model, press Ctrl-C or run `kill -INT {os.getpid()}`'
      )
    return wait

  def _pace(self, row: jsonl.Row) -> str:
    """Returns the throughput and the time left, since one of the last lines."""
    self._recent.append(row)
    seconds, steps, tokens = (
      row[x] - self._recent[0][x] for x in ('t_s', 'global_step', 'tokens')
    )
    end_step = row.get('end_step', row.get('steps', self._steps))
    if end_step is None or min(seconds, steps) <= 0:
      return ''
    left = max(0, end_step - row['global_step'])
    return (
      f' | {logs.count_text(max(0, tokens) / seconds)} tokens/s'
      f' | {logs.duration_text(left * seconds / steps)} left'
    )

  def _show_progress(self, row: jsonl.Row) -> None:
    if (
      row['global_step'] == self._step
      or time.monotonic() - self._step_at < _PROGRESS_EVERY_S
    ):
      return
    self._step, self._step_at = row['global_step'], time.monotonic()
    self._reported.clear()
    logs.tell(
      'progress',
      f'[{logs.duration_text(row["t_s"]):>6}] {self._position(row)} | training loss'
      f' {logs.number_text(row.get("loss"), ".4f")} | live islands {row["live"]} | merges {row["merges"]}'
      f'{self._pace(row)}',
    )


@contextlib.contextmanager
def reporting(run: RunConfig, workdir: pathlib.Path) -> Iterator[None]:
  with heartbeat.repeated(_Console(run, workdir).look, _LOOK_EVERY_S):
    yield
