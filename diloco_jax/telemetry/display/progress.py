"""What a launcher shows of a run: a live table, or lines in a log."""

from collections import deque
from collections.abc import Callable, Mapping
import dataclasses
import time
from typing import Any, TextIO

from rich import console as console_lib
from rich import live
from rich import table
from rich import text

from diloco_jax.telemetry import logs
from diloco_jax.telemetry import participants
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.logs import SENTENCES
from diloco_jax.telemetry.logs import bytes_text
from diloco_jax.telemetry.logs import count_text
from diloco_jax.telemetry.logs import duration_text
from diloco_jax.telemetry.logs import number_text

_SILENT_S = 2.0  # An island without a row for this long has stopped training.
LINE_EVERY_S = 10.0  # status lines in a log
LINES_MAX = 20  # decisions told by one poll
ALIKE_MAX = 3  # lines of one kind about one island ...
ALIKE_S = 60.0  # ... within this time
WIDTH = 80
STATE_WIDTH = 24


@dataclasses.dataclass(frozen=True, slots=True)
class RunInfo:
  """What the table compares the run with."""

  islands: int
  steps: int  # global steps
  period: int  # H
  preset: str = ''
  names: Mapping[int, str] = dataclasses.field(default_factory=dict)  # Invited.


class _Limiter:
  """Holds back lines of one kind about one island that come too often."""

  def __init__(self) -> None:
    self._times: dict[tuple[str, Any], deque[float]] = {}
    self._held: dict[tuple[str, Any], int] = {}

  def admit(self, kind: str, subject: Any, now: float) -> str | None:
    """What to put behind the line; None: do not tell it."""
    key = (kind, subject)
    times = self._times.setdefault(key, deque(maxlen=ALIKE_MAX))
    if len(times) == ALIKE_MAX and now - times[0] < ALIKE_S:
      self._held[key] = self._held.get(key, 0) + 1
      return None
    times.append(now)
    held = self._held.pop(key, 0)
    return f' ({held} similar messages suppressed)' if held else ''

  @property
  def held(self) -> int:
    return sum(self._held.values())


class Progress:
  """Shows a run while it goes on; never writes faster than it is polled.

  On a terminal a table; elsewhere a status line every ~10 s. In both, a line
  for each decision worth telling. Colour is left out where NO_COLOR is set.
  """

  def __init__(
    self,
    view: live_reader.RunView,
    run_info: RunInfo,
    stream: TextIO,
    *,
    clock: Callable[[], float] = time.monotonic,
    console: console_lib.Console | None = None,
  ) -> None:
    """Makes nothing visible yet.

    Args:
      view: of the run's folder.
      run_info: what was configured.
      stream: where to write, normally stderr.
      clock: seconds, for the distance between lines.
      console: instead of one made for the stream.
    """
    self._view = view
    self._info = run_info
    self._stream = stream
    self._clock = clock
    if console is None:
      # Colours forced upon a log would not make it a terminal.
      console = console_lib.Console(
        file=stream, force_terminal=stream.isatty(), highlight=False
      )
    self._console = console
    self._live: live.Live | None = None
    self._limiter = _Limiter()
    self._wait = logs.Wait()
    self._line_at: float | None = None
    self._drawn: str | None = None

  def start(self) -> None:
    is_screen = self._console.is_terminal and not logs.is_json()
    if is_screen and not self._console.is_dumb_terminal:
      self._live = live.Live(
        self.render(), console=self._console, auto_refresh=False
      )
      self._live.start()

  def poll(self) -> None:
    """Reads what is new and shows it."""
    self._view.poll()
    now = self._clock()
    self._tell_decisions(now)
    if wait := (self._view.syncer or {}).get('waiting_for'):
      self._wait.explain(wait, self._write)
    else:
      self._wait = logs.Wait()
    if self._live is not None:
      self._live.update(self.render(), refresh=True)
    elif self._line_at is None:
      self._line_at = now
    elif now - self._line_at >= LINE_EVERY_S:
      self._line_at = now
      self._write_status()

  def note(self, text_: str) -> None:
    """A line of the launcher's own, always told."""
    self._write(text_)

  def stop(self) -> None:
    """The last state of the run; the table stays where it is."""
    self._view.poll()
    self._tell_decisions(self._clock())
    if self._live is not None:
      self._live.update(self.render(), refresh=True)
      self._live.stop()
      self._live = None
    else:
      self._write_status()
    if self._view.late:
      self._write(
        f'contributions that missed their round: {self._view.late}'
        ' (routine when islands do not wait for each other)'
      )
    if self._limiter.held:
      self._write(f'repeated messages suppressed: {self._limiter.held}')
    if self._view.bad_lines:
      self._write(f'warning: {self._view.bad_lines} lines could not be read')

  # Lines.

  def _write(self, line: str, event: str = 'note', fields: Any = None) -> None:
    logs.tell(event, line, fields, to=self._write_text)

  def _write_text(self, line: str) -> None:
    if self._live is not None:
      self._console.print(text.Text(line))
      return
    self._stream.write(f'{line}\n')
    self._stream.flush()

  def _tell_decisions(self, now: float) -> None:
    told = 0
    decisions = self._view.take_decisions()
    for line in decisions:
      kind = line['kind']
      # The final evaluation is no repetition of the periodic ones.
      subject = line.get('island'), bool(line.get('final'))
      behind = self._limiter.admit(kind, subject, now)
      if behind is None:
        continue
      if told == LINES_MAX:
        self._write(f'... showing {told} of {len(decisions)} events')
        return
      told += 1
      sentence = SENTENCES[kind](line)
      self._write(
        f'[{duration_text(line["t_s"]):>6}] {sentence}{behind}', kind, line
      )

  def _write_status(self) -> None:
    line = self.status_line()
    if line != self._drawn:  # a run that stands still does not fill a log
      self._write(line, 'status')
    self._drawn = line

  def status_line(self) -> str:
    """The state of the run in at most 80 columns."""
    view, info = self._view, self._info
    loss = self._training_loss()
    standing = list(view.standing.values())
    rate, goodput = self._tokens_per_s(), self._view.goodput()
    left_s = view.left_s(info.steps)
    parts = (
      f'[{duration_text(view.now_s):>6}]',
      f'step {self._step()}/{view.length(info.steps)}',
      '' if loss is None else f'loss {loss:.3f}',
      '' if rate is None else f'{count_text(rate)} tok/s',
      f'live {standing.count("live")}/{info.islands}',
      '' if goodput is None else f'goodput {goodput:.2f}',
      '' if left_s is None else f'ETA {duration_text(left_s)}',
      '' if view.islands or view.global_step else '(starting)',
    )
    return ' '.join(filter(None, parts))[:WIDTH]

  def _training_loss(self) -> float | None:
    """Returns the mean over the islands that train, or that were the last to."""
    view = self._view
    rows = [
      row
      for island, row in view.islands.items()
      if row.get('loss') is not None
      and view.standing.get(island) not in ('lapsed', 'quarantined')
    ]
    newest_s = max((x['t_s'] for x in rows), default=0.0)
    losses = [
      x['loss']
      for x in rows
      if newest_s - x['t_s'] <= max(_SILENT_S, 3 * (x.get('step_time_s') or 0))
    ]
    return sum(losses) / len(losses) if losses else None

  def _step(self) -> int:
    """Returns the global step. A lone island's steps count before a merge."""
    steps = [self._view.global_step or 0]
    if self._info.islands == 1:
      own = (row.get('step') or 0 for row in self._view.islands.values())
      steps += (min(step, self._info.steps) for step in own)
    return max(steps)

  def _tokens_per_s(self) -> float | None:
    rates = self._of_live_islands('tokens_per_s')
    return sum(rates) if rates else None

  def _of_live_islands(self, field: str) -> list[float]:
    view = self._view
    return [
      row[field]
      for island, row in view.islands.items()
      if row.get(field) is not None and view.standing.get(island) == 'live'
    ]

  # The table.

  def render(self) -> table.Table:
    """The table: the run, then a row an island."""
    grid = table.Table.grid(expand=False)
    grid.add_column(no_wrap=True, overflow='ellipsis')
    for line in self._run_lines():
      grid.add_row(text.Text(line))
    grid.add_row(self._islands_table())
    return grid

  def _run_lines(self) -> tuple[str, str, str]:
    view, info = self._view, self._info
    syncer = view.syncer or {}
    reached = number_text(syncer.get('period_steps'), '.1f')
    first = (
      f'{info.preset or "run"}: step {self._step()}/{view.length(info.steps)}'
      f' | merges {view.merges} | period {reached} (target {info.period})'
      f' | ETA {duration_text(view.left_s(info.steps))}'
    )
    second = f'goodput {number_text(self._view.goodput(), ".3f")}'
    if view.evaluation is not None:
      second += f' | eval loss {view.evaluation["eval_loss"]:.4f}'
      second += f' at step {view.evaluation["global_step"]}'
    if mfus := self._of_live_islands('mfu'):
      second += f' | MFU {sum(mfus) / len(mfus):.1%}'
    third = (
      f'up {bytes_text(view.bytes_up)} | down {bytes_text(view.bytes_down)}'
      f' | contributions: {view.late} late, {view.refused - view.late} rejected'
    )
    return first, second, third

  def _islands_table(self) -> table.Table:
    view = self._view
    islands = sorted(view.islands.keys() | view.standing.keys())
    # Three lines about the run, a header, a margin and a line for the prompt.
    room = max(1, self._console.height - 7)
    shown = islands if len(islands) <= room else islands[: room - 1]
    made = table.Table(box=None, padding=(0, 1), pad_edge=False)
    for name in ('island', 'step', 'loss', 'tok/s', 'anchor age'):
      made.add_column(name, justify='right', no_wrap=True)
    made.add_column(
      'state', no_wrap=True, overflow='ellipsis', max_width=STATE_WIDTH
    )
    for island in shown:
      row = view.islands.get(island, {})
      standing = view.standing.get(island, 'joining')
      state = row.get('state', '') if standing == 'live' else standing
      is_faulty = standing in ('lapsed', 'quarantined')
      made.add_row(
        text.Text(participants.label(island, self._info.names.get(island))),
        number_text(row.get('step'), 'd'),
        number_text(row.get('loss'), '.4f'),
        count_text(row.get('tokens_per_s') if standing == 'live' else None),
        duration_text(row.get('anchors_age_s')),
        text.Text(state, style='bold red' if is_faulty else ''),
      )
    if len(shown) < len(islands):
      made.add_row('...', '', '', '', '', f'{len(islands) - len(shown)} more')
    return made
