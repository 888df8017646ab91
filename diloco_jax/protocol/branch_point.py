"""The progress of a run at a saved state, from which a branch continues.

Milestones, checkpoints and exported models each store a `Point`. Its ledger has
no accounts: every sample that was not merged yet is in a pool, so any islands can
continue from it.
"""

from collections.abc import Iterable, Sequence
import json
from typing import NamedTuple

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.sample_ranges import Ledger
from diloco_jax.protocol.settings import Settings


class Point(NamedTuple):
  """Everything besides the arrays that a branch continues.

  Attributes:
    step: The global step.
    tokens: The tokens that the model has been trained on.
    merges: The outer steps that each fragment has taken.
    learning_rate: That of the built-in schedule at this step.
    ledger: The unread samples.
    can_seek: Whether undeclared data has one order for any number of shards.
    rows_per_step: The rows of all islands together, if they are in lock step.
    identity: Distinguishes a branch from its parent and from its siblings.
    parent_lr: In a branch, its parent's peak learning rate of AdamW. It is 0 if
      the parent had an optimizer of its own, or it was not recorded.
    parent_muon_lr: The same for Muon, or 0 if the parent did not use it.
    is_longer: Whether a branch's schedule is longer than its parent's.
  """

  step: int = 0
  tokens: int = 0
  merges: int = 0
  learning_rate: float = 0.0
  ledger: Ledger = Ledger()
  can_seek: bool = True
  rows_per_step: int = 0
  identity: str = ''
  parent_lr: float = 0.0
  parent_muon_lr: float = 0.0
  is_longer: bool = False

  def to_json(self) -> str:
    own = self.ledger
    ledger = [own.pool, list(own.divisions.items()), list(own.origins.items())]
    fields = self._asdict() | {'ledger': ledger}
    if not self.parent_lr:  # A stored text must stay as it is.
      del fields['parent_lr'], fields['parent_muon_lr'], fields['is_longer']
    return json.dumps(fields, separators=(',', ':'))


def _ranges(rows: Iterable[Sequence[int]]) -> sample_ranges.Ranges:
  return tuple(m.SampleRange(*map(int, x)) for x in rows)


def from_json(text: str) -> Point:
  """Returns the inverse of `Point.to_json`. Raises ValueError."""
  try:
    fields = json.loads(text)
    pool, divisions, origins = fields['ledger']
    ledger = Ledger(
      pool=_ranges(pool),
      divisions={
        key: sample_ranges.Division(rows, lanes, shuffle, _ranges(own))
        for key, (rows, lanes, shuffle, own) in divisions
      },
      origins={
        key: mixing.Origin(
          m.Sources(name, tuple(weights)),
          tuple(m.Mixture(until, tuple(x)) for until, x in earlier),
          tuple(keys),
          mixing.from_json(carried),
        )
        for key, ((name, weights), earlier, keys, carried) in origins
      },
    )
    return Point(**fields | {'ledger': ledger})
  except (LookupError, TypeError) as e:
    raise ValueError(f'not a branch point: {e!r}') from e


def lanes_of(ledger: Ledger) -> int:
  """Returns the number of shards of undeclared data in a point's ledger."""
  return sum(x.is_open for x in ledger.pool)


def first_ledger(settings: Settings, lanes: int) -> Ledger:
  """Returns the ledger of a run that starts with this many data shards."""
  text = settings.branch_point
  return with_lanes(from_json(text) if text else Point(), lanes)


def with_lanes(point: Point, lanes: int) -> Ledger:
  """Returns a point's ledger with this many shards of undeclared data."""
  if (before := lanes_of(point.ledger)) in (0, lanes):
    pool = point.ledger.pool or sample_ranges.untouched(lanes).pool
    return point.ledger._replace(pool=pool)
  return sample_ranges.resharded(point.ledger, before, lanes, point.can_seek)


def positions(ledger: Ledger) -> dict[str, m.SourcePosition]:
  """Returns the position of each source in a point's ledger, by its key."""
  found: dict[str, m.SourcePosition] = {}
  for key, division in ledger.divisions.items():
    origin = ledger.origins.get(key)
    if origin and origin.keys:
      begins = sample_ranges.frontiers(division.pool)
      found |= {x.key: x for x in origin.positions(division.shuffle, begins)}
  return found
