"""Describes how far a run is, for the states that it saves."""

import dataclasses
import pathlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.fs import folders
from diloco_jax.island import inner_optimizer
from diloco_jax.protocol import branch_point
from diloco_jax.protocol.branch_point import Point
from diloco_jax.protocol.sample_ranges import Ledger
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader

_NOTE = 'branch_point.json'  # In the folder of a milestone or a model.


def _schedule_step(run: RunConfig, step: int, tokens: int) -> int:
  """A schedule that is as long as the run ends with its token budget."""
  budget = run.sync.token_budget
  is_scaled = run.inner.total_steps == run.steps and budget > 0
  if not is_scaled or step < run.inner.warmup_steps:
    return step
  return max(step, tokens * run.steps // budget)


def branched(run: RunConfig) -> tuple[int, float]:
  """Returns the argument of that name for `inner_optimizer.schedule`."""
  point = run.branch
  return _schedule_step(run, point.step, point.tokens), point.learning_rate


def learning_rate(run: RunConfig, step: int, tokens: int) -> float:
  """Returns the value of the built-in schedule after these steps and tokens."""
  schedule = inner_optimizer.schedule(run.inner, branched(run))
  return float(schedule(_schedule_step(run, step, tokens)))


def unread(ledger: Ledger) -> Ledger:
  """Returns only the pools of a ledger, as a `Point` holds them."""
  return Ledger(ledger.pool, divisions=ledger.divisions, origins=ledger.origins)


def of_syncer(
  run: RunConfig, state: s.SyncerState, step: int | None = None
) -> Point:
  """Returns the point of a syncer's fragments, by default at its global step."""
  step = state.global_step if step is None else step
  if run.counts_epochs and 'inner.total_steps' not in run.given:
    inner = dataclasses.replace(run.inner, total_steps=state.length)
    run = dataclasses.replace(run, steps=state.length, inner=inner)
  ledger = tape_reader.unmerged(
    state.ledger, [x.included for x in state.fragments]
  )
  undeclared = (x for x in ledger.accounts.values() if not x.key)
  merges = min((x.version.merges for x in state.fragments), default=0)
  return Point(
    step=step,
    tokens=state.tokens_merged,
    merges=run.branch.merges + merges,
    learning_rate=learning_rate(run, step, state.tokens_merged),
    ledger=unread(ledger),
    can_seek=all(x.borrows for x in undeclared),
  )


def notes(point: Point | None) -> dict[str, str]:
  """Returns the argument of `parameters.save` that stores a point."""
  return {} if point is None else {_NOTE: point.to_json()}


def read(folder: pathlib.Path) -> Point | None:
  """Returns the point in a folder of parameters; older versions stored none.

  Raises:
    OSError, ValueError: It is damaged.
  """
  path = (folders.locate(folder) or folder) / _NOTE
  return (
    branch_point.from_json(path.read_text('utf-8')) if path.exists() else None
  )
