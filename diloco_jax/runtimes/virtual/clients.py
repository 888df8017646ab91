"""Checks that a user's task has data for the island indices of a trace.

Such a task may choose a client by `lease.lane`, and may have fewer or more
clients than the trace has indices. Declared data needs no check, because the
syncer divides it among any islands.
"""

import dataclasses
import pathlib

from diloco_jax.chaos import trace
from diloco_jax.config import overrides
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import settings
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import virtual_runs
from diloco_jax.runtimes.virtual import conditions
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import validation


def without_data(island: int, error: Exception) -> Problem:
  """Describes an island of a trace whose first batch has raised an error."""
  is_ours = isinstance(error, UserError)
  cause = str(error) if is_ours else extensions.describe_error(error)
  return Problem(
    f'island {island} of the trace',
    f'no training batch ({cause})',
    'data for each island index',
    'set sync.islands_max and islands to at most the number of clients with data',
  )


def _read_error(run: RunConfig, task: Task, island: int) -> Exception | None:
  position = Position(m.SampleRange(island, run.lanes, 0, -1))
  try:
    next(validation.endless(Reader(task).open(position)))
  except Exception as error:  # The task's code may raise anything.
    return error
  return None


def _first_without_data(
  run: RunConfig, task: Task
) -> tuple[int, Exception] | None:
  """Returns the lowest of the trace's last indices that have no data, if any."""
  found = None
  for island in sorted({x.island for x in conditions.pool(run)}, reverse=True):
    if overrides.of_island(run, island).names_own_data:
      break
    error = _read_error(run, task, island)
    if error is None:
      break
    found = island, error
  return found


def _indices(run: RunConfig, *, keeps_indices: bool) -> int:
  """Returns the default of `sync.islands_max` with or without kept indices."""
  stays = trace.load(run.chaos, keeps_indices=keeps_indices)
  needed = 1 + max(x.island for x in stays)
  return max(run.islands, min(needed, run.sync.limits.islands_max))


def fitted(
  run: RunConfig, task: Task, workdir: pathlib.Path | None
) -> RunConfig:
  """Drops the indices that only returning machines need, if they have no data."""
  if not run.follows_trace or Reader(task).is_declared:
    return run
  fewer = _indices(run, keeps_indices=False)
  if not fewer < run.sync.islands_max == _indices(run, keeps_indices=True):
    return run
  if workdir is not None and virtual_runs.is_unfinished(workdir):
    if serialization.load(workdir).sync.islands_max != fewer:
      return run
  elif missing := _first_without_data(run, task):
    logs.tell(
      logs.WARNING,
      f'the task has no data for island {missing[0]}, so the run uses'
      f' sync.islands_max={fewer} instead of {run.sync.islands_max}, and some'
      ' machines of the trace return with another island index',
    )
  else:
    return run
  sync = dataclasses.replace(run.sync, islands_max=fewer)
  if not run.branch_from or virtual_runs.is_unfinished(workdir):
    return dataclasses.replace(run, sync=sync)
  # A new branch derives its data shards from its indices and from its parent.
  sync = dataclasses.replace(sync, data_shards=0)
  branch = resume.as_branch(dataclasses.replace(run, sync=sync))
  return dataclasses.replace(run, sync=branch.sync, data=branch.data)


def _surely_arrives(run: RunConfig, island: int) -> bool:
  """Returns whether an island arrives well before the run can have ended."""
  has_other_end = run.sync.token_budget >= 0 or run.counts_epochs
  if has_other_end or run.sync.stop == settings.STOP_ROUNDS:
    return False
  stays = conditions.pool(run)
  arrival = min(x.begin for x in stays if x.island == island)
  busy_s = sum(max(0.0, min(x.end, arrival) - x.begin) for x in stays)
  own = (overrides.of_island(run, k) for k in range(run.places))
  step_s = min(conditions.step_s_of(x) / x.launch.speed for x in own)
  return busy_s / step_s < 0.9 * run.islands * (run.steps - run.branch.step)


def check(run: RunConfig, task: Task) -> None:
  """Warns of clients without a machine, and of machines without a client.

  Raises:
    UserError: An island without data would arrive before the end of the run.
  """
  if not run.follows_trace or Reader(task).is_declared:
    return
  if missing := _first_without_data(run, task):
    problem = without_data(*missing)
    if _surely_arrives(run, missing[0]):
      raise UserError([problem]) from missing[1]
    text = f'the run will fail if it lasts until this island arrives: {problem}'
    logs.tell(logs.WARNING, text)
  used = 1 + max(x.island for x in conditions.pool(run))
  if used < run.islands:
    logs.tell(
      logs.WARNING,
      f'the trace has machines for only {used} of the {run.islands} islands. If'
      ' the task gives each island its own data, the others are never trained'
      f' on; set islands={used}, and divide the data among that many clients',
    )
