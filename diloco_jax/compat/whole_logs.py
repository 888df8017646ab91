"""The functions of whole logs that made the summary up to version 0.5.0."""

from collections.abc import Iterable, Mapping, Sequence
import contextlib
import pathlib

import numpy as np

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import samples
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis.accounting import Row
from diloco_jax.telemetry.analysis.sites import Sites


def step_times_s(rows: Iterable[Row]) -> np.ndarray:
  """The time of every inner step, f64[steps], in seconds."""
  timed = [
    row for row in rows if accounting.steps_of(row) and row.get('step_time_s')
  ]
  return np.repeat(
    np.array([row['step_time_s'] for row in timed], np.float64),
    np.array([accounting.steps_of(row) for row in timed], np.int64),
  )


def median_step_s(rows: Iterable[Row]) -> float | None:
  """Median time of an inner step, over the steps of all islands."""
  times = step_times_s(rows)
  return float(np.median(times)) if times.size else None


def finish_times_s(rows: Sequence[Row]) -> np.ndarray:
  """When one island's steps finished, f64[steps], ascending.

  A row says when its last step finished; the others are placed one mean step
  time apart, never before the row before it.
  """
  times = [np.zeros(0)]
  before = -np.inf
  for row in rows:
    steps = accounting.steps_of(row)
    if not steps:
      continue
    back = np.arange(steps - 1, -1, -1) * (row.get('step_time_s') or 0.0)
    times.append(np.maximum(row['t_s'] - back, min(before, row['t_s'])))
    before = row['t_s']
  return np.concatenate(times)


def downtime_s(finished_s: np.ndarray, step_s: float) -> float:
  """Seconds beyond 10 median steps in gaps in which no island finished one."""
  beyond = np.diff(finished_s) - accounting.GAP_STEPS * step_s
  return float(beyond[beyond > 0].sum())


def merged_token_params(
  tape: Iterable[Row],
) -> dict[tuple[int, int], int]:
  """(island, incarnation) -> token_params in merges, from the merge lines."""
  return accounting.Accounts(tape).merged


def tokens_repeated(
  tape: Sequence[Row], islands: Mapping[int, Sequence[Row]]
) -> int | None:
  """Tokens of samples that were trained on more than once.

  What an island had trained on and not merged when it went is read again, by
  its successor or by others. None before the tape has the books.

  Args:
    tape: the syncer's.
    islands: metrics rows by island, for what was not reported.
  """
  read = samples.Reading()
  for line in tape:
    read.on_tape(line)
  reached = {
    (island, row.get('incarnation')): (row.get('step', 0), row.get('tokens', 0))
    for island, rows in islands.items()
    for row in rows
  }
  return accounting.repeated(tape, read, reached)


def counter_total(values: Iterable[float | None]) -> int | float | None:
  counter = accounting.Counter()
  for value in values:
    counter.add(value)
  return counter.total


def read(workdir: pathlib.Path) -> Sites:
  """Returns the evaluations that a run has logged so far."""
  sites = Sites()
  with contextlib.suppress(OSError, jsonl.MalformedLineError, KeyError):
    for _, row in jsonl.read_lines(RunDir(workdir).site_metrics):
      sites.on_evaluation(row)
  return sites


ACCOUNTING: dict[str, object] = {
  'counter_total': counter_total,
  'downtime_s': downtime_s,
  'finish_times_s': finish_times_s,
  'median_step_s': median_step_s,
  'merged_token_params': merged_token_params,
  'step_times_s': step_times_s,
  'tokens_repeated': tokens_repeated,
}
