"""What a run in this process leaves behind."""

from collections.abc import Iterable, Iterator
import contextlib
import json
import pathlib
from typing import Any, NamedTuple

import jax
import numpy as np

from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import room
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import report
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.event_log.tape import read_tape
from diloco_jax.telemetry.jsonl import Row


class RunResult(NamedTuple):
  """What a run in this process leaves behind."""

  summary: dict[str, Any]  # as in summary.json
  params: Any  # final Θ, NumPy f32
  islands_mean: Any  # of the islands' own parameters at their end; None: none
  history: dict[str, list[dict[str, Any]]]  # metrics rows by participant
  tape: list[dict[str, Any]]  # the syncer's decisions


def of(
  folder: pathlib.Path, summary: Row, params: PyTree, islands: Iterable[PyTree]
) -> RunResult:
  """Returns the result of a run whose summary has just been written."""
  total, count = None, 0
  for own in (x for x in islands if x is not None):
    own = jax.tree.map(np.array, own)
    total = jax.tree.map(np.add, total, own) if count else own
    count += 1
  mean = jax.tree.map(lambda x: x / count, total)
  return stored(folder, params)._replace(summary=summary, islands_mean=mean)


def stored(folder: pathlib.Path, params: PyTree) -> RunResult:
  """Returns the result of a finished run, as far as its directory holds it."""
  files = RunDir(folder).metrics_files()
  return RunResult(
    summary=json.loads(RunDir(folder).summary.read_text('utf-8')),
    params=params,
    islands_mean=None,
    history={who: reader.read_rows(path) for who, path in files.items()},
    tape=read_tape(RunDir(folder).syncer_tape, events=False),
  )


def awaiting_room(
  folder: pathlib.Path,
) -> contextlib.AbstractContextManager[None]:
  """Makes a run without a syncer process wait while its disk is full."""
  return room.awaited(folder, lambda text: logs.tell(logs.WARNING, text))


@contextlib.contextmanager
def reported_on_error(workdir: pathlib.Path | None) -> Iterator[None]:
  """Writes the summary and the report if the block raises.

  Args:
    workdir: The run directory, or None if it is temporary and needs neither.
  """
  if workdir is None:
    yield
    return
  # An earlier summary would mark the run as complete, however it ends now.
  deferred.delete(RunDir(workdir).summary)
  try:
    yield
  except (KeyboardInterrupt, Exception) as error:
    run_dir = RunDir(workdir)
    status = (
      report.FAILED if isinstance(error, Exception) else report.INTERRUPTED
    )
    if run_dir.syncer_tape.exists() and not run_dir.summary.exists():
      try:
        report.write(workdir, status)
      except Exception as other:  # It must not hide the run's error.
        logs.tell(logs.WARNING, f'the report could not be written: {other!r}')
    raise
