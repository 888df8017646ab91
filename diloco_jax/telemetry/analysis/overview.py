"""A run directory with its logs folded, for the summary, report and `compare`."""

import dataclasses
import os
import pathlib

from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis.history import History


@dataclasses.dataclass(frozen=True, slots=True)
class Overview(reader.RunFolder):
  """A run whose metrics rows are thinned, and whose `tape` is in `history`."""

  history: History = dataclasses.field(kw_only=True)


class FarBehindError(Exception):
  """Much of the logs would have to be read."""


def load(
  workdir: str | os.PathLike[str],
  strict: bool = True,
  *,
  saves: bool = True,
  may_rebuild: bool = True,
) -> Overview:
  """Reads the cached history of a run, and the lines that have followed it.

  Args:
    workdir: The run directory.
    strict: Whether a malformed line is an error. Otherwise it is skipped.
    saves: Whether the cache may be updated.
    may_rebuild: Whether there is time to read long logs.

  Raises:
    UserError, MalformedLineError: As in `reader.load`.
    FarBehindError: The cache is unusable, and `may_rebuild` is false.
  """
  run = reader.without_logs(pathlib.Path(workdir), strict)
  view = live_reader.RunView(workdir, shards=len(run.tapes))
  if may_rebuild:
    view.catch_up(saves=saves)
  else:
    view.keep_up()
  if view.is_partial:
    raise FarBehindError(workdir)
  if view.damaged:
    run = reader.without_logs(run.workdir, strict, view.damaged)
  return _thinned(run, view.history)


def of(run: reader.RunFolder) -> Overview:
  """Folds a run that is in memory, unless it is folded already."""
  if isinstance(run, Overview):
    return run
  history = History(len(run.tapes))
  for line in run.decisions():
    history.on_tape(line)
  for island, rows in run.islands.items():
    for row in rows:
      history.on_row(island, row)
  for shard, rows in enumerate(run.shard_rows or (run.syncer,)):
    for row in rows:
      history.on_syncer(shard, row)
  for row in (*run.evaluator, *run.sites):
    history.on_evaluation(row)
  return _thinned(run, history)


def _thinned(run: reader.RunFolder, history: History) -> Overview:
  syncers = tuple(x.rows() for x in history.syncers)
  run = dataclasses.replace(
    run,
    tape=[],
    shard_tapes=tuple([] for _ in run.shard_tapes),
    islands={
      k: history.islands[k].curves.rows() if k in history.islands else []
      for k in run.islands
    },
    syncer=syncers[0],
    shard_rows=syncers if run.shard_rows else (),
    evaluator=history.evaluations.current(history.evaluations.curves.rows()),
    sites=tuple(
      row | {'site': site}
      for site, curves in history.evaluations.by_site.items()
      for row in history.evaluations.current(curves.rows())
    ),
  )
  fields = {x.name: getattr(run, x.name) for x in dataclasses.fields(run)}
  return Overview(**fields, history=history)
