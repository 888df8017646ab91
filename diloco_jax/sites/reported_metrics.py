"""Writes metrics from the reports of islands whose own files are elsewhere."""

import contextlib
import pathlib

from diloco_jax.protocol import messages as m
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.metrics import MetricsWriter

EVERY_S = 0.5


class ReportedMetrics:
  """The rows of one island, timed by the arrival of its reports."""

  def __init__(self, workdir: pathlib.Path, island: int) -> None:
    self._own = RunDir(workdir).metrics_of(island_name(island))
    self._path = RunDir(workdir).reported / self._own.name
    self._writer: MetricsWriter | None = None
    self._written: jsonl.Row = (jsonl.last_rows(self._path) or [{}])[0]
    self._newest = self._written
    self._busy_s = 0.0  # Since the written row.

  def add(self, now: float, report: m.Report) -> None:
    keys = ('incarnation', 'step', 'tokens', 'loss', 'state')
    row = {'t_s': round(now, 3)} | {x: getattr(report, x) for x in keys}
    if report.incarnation != self._newest.get('incarnation'):
      self._flush()
      self._written = self._newest = row
    elif (steps := report.step - self._newest['step']) > 0:
      self._busy_s += steps * report.step_time_s
      self._newest = row
    if now - self._written['t_s'] >= EVERY_S:
      self._flush()

  def _flush(self) -> None:
    old, new, busy_s = self._written, self._newest, self._busy_s
    self._written, self._busy_s = new, 0.0
    if new is old or self._own.exists():
      return
    steps, tokens = (new[x] - old[x] for x in ('step', 'tokens'))
    with contextlib.suppress(OSError):  # A full disk must not stop the run.
      self._writer = self._writer or MetricsWriter(self._path)
      self._writer.row(
        **new,
        steps=steps,
        row_tokens=tokens,
        step_time_s=busy_s / steps,
        tokens_per_s=tokens / busy_s if busy_s > 0 else None,
      )

  def close(self) -> None:
    self._flush()
    if self._writer is not None:
      self._writer.close()
