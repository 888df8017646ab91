"""Shows the progress of tokenizing a corpus, or of reading long logs."""

from collections.abc import Callable
import time
from typing import TextIO

from rich import progress
from rich.console import Console

from diloco_jax.telemetry import logs

LINE_EVERY_S = 10.0


class Bar:
  """A progress bar on a terminal, and an occasional line elsewhere.

  Nothing is shown before the first update, so a cached corpus prints nothing.
  """

  def __init__(
    self, stream: TextIO, now: Callable[[], float] = time.monotonic
  ) -> None:
    self._stream = stream
    self._now = now
    self._live: progress.Progress | None = None
    self._label = ''
    self._line_at = 0.0

  def update(
    self, label: str, done: int, total: int, tokens: int | None
  ) -> None:
    """Shows `done` of `total` bytes; a `total` of 0 means that it is unknown."""
    is_new, self._label = label != self._label, label
    count = '' if tokens is None else f'{tokens:,} tokens'
    if self._stream.isatty() and not logs.is_json():
      if is_new or self._live is None:
        self.close()
        self._live = self._start(label)
      (task,) = self._live.task_ids
      self._live.update(task, completed=done, total=total or None, tokens=count)
    elif is_new or self._now() - self._line_at >= LINE_EVERY_S:
      self._line_at = self._now()
      share = f'{done / total:.0%} of {total / 1e6:,.1f} MB, ' if total else ''
      logs.tell(
        'reading' if tokens is None else 'tokenizing',
        f'{label}: {share}{count}'.removesuffix(', '),
        {'bytes': done, 'total_bytes': total, 'tokens': tokens},
        to=lambda line: print(line, file=self._stream, flush=True),
      )

  def close(self) -> None:
    """Removes the bar."""
    if self._live is not None:
      self._live.stop()
      self._live = None

  def _start(self, label: str) -> progress.Progress:
    live = progress.Progress(
      progress.TextColumn('{task.description}', markup=False),
      progress.BarColumn(),
      progress.DownloadColumn(),
      progress.TextColumn('{task.fields[tokens]}'),
      progress.TimeRemainingColumn(),
      console=Console(file=self._stream),
      transient=True,
    )
    live.add_task(label, total=None, tokens='')
    live.start()
    return live
