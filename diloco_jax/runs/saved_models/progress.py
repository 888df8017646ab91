"""Describes how far a run is, for the states that it saves."""

from collections.abc import Sequence
import dataclasses
import json
import pathlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.host.fs import folders
from diloco_jax.protocol import branch_point
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.branch_point import Point
from diloco_jax.protocol.sample_ranges import Ledger
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.training import inner_optimizer
from diloco_jax.training.inner_optimizer import Branched
from diloco_jax.training.options import InnerOptions

_NOTE = 'branch_point.json'  # In the folder of a milestone or a model.
_ALIASES = 'digests.json'


def _schedule_step(run: RunConfig, step: int, tokens: int) -> int:
  """A schedule that is as long as the run ends with its token budget."""
  if not run.follows_tokens or step < run.inner.warmup_steps:
    return step
  return max(step, tokens * run.steps // run.sync.token_budget)


def inner_schedule(run: RunConfig) -> tuple[InnerOptions, Branched]:
  """Returns the arguments of `inner_optimizer.schedule` for a run or a branch.

  If a branch would already be decaying, each optimizer starts at its own peak
  times the *factor*, which is the parent's learning rate divided by its peak. A
  longer branch rises from there to its own schedule. Any other one decays, and
  its peaks are lowered to the parent's.
  """
  inner, point = run.inner, run.branch
  step = _schedule_step(run, point.step, point.tokens)
  rate = point.learning_rate
  if not point.parent_lr or not inner_optimizer.is_decaying(inner, step):
    return inner, Branched(step, rate)
  first = rate * (inner.lr / point.parent_lr)
  if point.is_longer and first < inner_optimizer.schedule(inner)(step):
    return inner, Branched(step, first, warms_up=True)
  lowered = dataclasses.replace(
    inner,
    lr=min(inner.lr, point.parent_lr),
    muon_lr=min(inner.muon_lr, point.parent_muon_lr or inner.muon_lr),
  )
  return lowered, Branched(step, min(first, rate))


def learning_rate(run: RunConfig, step: int, tokens: int) -> float:
  """Returns the value of the built-in schedule after these steps and tokens."""
  schedule = inner_optimizer.schedule(*inner_schedule(run))
  return float(schedule(_schedule_step(run, step, tokens)))


def unread(ledger: Ledger) -> Ledger:
  """Returns only the pools of a ledger, as a `Point` holds them."""
  return Ledger(ledger.pool, divisions=ledger.divisions, origins=ledger.origins)


def _without_rejected_rows(state: s.SyncerState) -> Ledger:
  """Counts the rows of rejected updates as consumed, as the run itself will.

  A branch would otherwise read a corrupt batch before its guard has references.
  """
  ledger = state.ledger
  for island in state.islands.values():
    if island.health.refusal in ('outlier', 'nonfinite'):
      ledger = sample_ranges.returned(ledger, island.id, island.report.step)
  return ledger


def of_syncer(
  run: RunConfig, state: s.SyncerState, step: int | None = None
) -> Point:
  """Returns the point of a syncer's fragments, by default at its global step."""
  step = state.global_step if step is None else step
  if run.counts_epochs and 'inner.total_steps' not in run.given:
    inner = dataclasses.replace(run.inner, total_steps=state.length)
    run = dataclasses.replace(run, steps=state.length, inner=inner)
  ledger = tape_reader.unmerged(
    _without_rejected_rows(state), [x.included for x in state.fragments]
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


def alias_notes(actual: Sequence[str], logged: Sequence[str]) -> dict[str, str]:
  """Like `notes`, for a model whose fragments have other digests in the event log."""
  return {_ALIASES: json.dumps([*zip(actual, logged, strict=True)])}


def logged_digest(folder: pathlib.Path, fragment: int, actual: str) -> str:
  """Returns the digest under which the event log knows a fragment of a model."""
  try:
    text = ((folders.locate(folder) or folder) / _ALIASES).read_text('utf-8')
    stored, logged = json.loads(text)[fragment]
  except (OSError, ValueError, LookupError, TypeError):
    return actual
  return str(logged) if stored == actual else actual


def read(folder: pathlib.Path) -> Point | None:
  """Returns the point in a folder of parameters; older versions stored none.

  Raises:
    OSError, ValueError: It is damaged.
  """
  path = (folders.locate(folder) or folder) / _NOTE
  return (
    branch_point.from_json(path.read_text('utf-8')) if path.exists() else None
  )
