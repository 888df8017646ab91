"""The syncer's snapshots: Θ and the outer optimizer's state on disk."""

from collections.abc import Callable, Sequence
import logging
from typing import Any, NamedTuple

from diloco_jax.protocol import messages as m
from diloco_jax.storage import named
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.storage.checkpoints import Stored
from diloco_jax.syncer.store import Piece

Held = tuple[tuple[m.Version, str], ...]  # version and digest, by fragment
POINT = 'branch_point'  # In the document of a checkpoint.


class Snapshot(NamedTuple):
  """What was read back."""

  held: Held
  pieces: Sequence[Piece]  # outer states by name, see `storage.named`


class LazyPieces(Sequence[Piece]):
  """Fragments that are read on demand; only the last one stays in memory."""

  def __init__(self, readers: Sequence[Callable[[], Piece]]):
    self._readers = readers
    self._last: tuple[int, Piece] | None = None

  def __len__(self) -> int:
    return len(self._readers)

  def __getitem__(self, fragment: int) -> Piece:
    if self._last is None or self._last[0] != fragment:
      self._last = None
      self._last = fragment, self._readers[fragment]()
    return self._last[1]


def held_by(stored: Stored) -> Held:
  """Returns the versions that a snapshot's manifest names."""
  return tuple(
    (m.Version(int(incarnation), int(merges)), str(digest))
    for incarnation, merges, digest in stored.document['held']
  )


def verified(stored: Stored) -> Snapshot:
  """Verifies a snapshot without keeping its values. Raises ValueError."""
  held = held_by(stored)
  pieces = [Piece({}, {}, {}) for _ in held]
  for group in stored.groups:
    for name, x in stored.open(group).items():
      x.verify()
      fragment, _, path = name.partition('/')
      getattr(pieces[int(fragment)], group)[path] = x

  def reader(piece: Piece) -> Callable[[], Piece]:
    return lambda: Piece(
      *({name: x.read() for name, x in group.items()} for group in piece)
    )

  return Snapshot(held, LazyPieces([reader(x) for x in pieces]))


def save(
  checkpoints: Checkpoints, held: Held, copies: Sequence[Piece], point: str = ''
) -> bool:
  """Writes a snapshot for `verified` to read, and returns whether it is on disk.

  Args:
    checkpoints: The syncer's.
    held: version and digest of each fragment.
    copies: each fragment; its arrays must not change until this returns.
    point: The run's `branch_point.Point` as JSON.
  """
  groups: dict[str, dict[str, Any]] = {group: {} for group in Piece._fields}
  for p, piece in enumerate(copies):
    by_name = piece._replace(outer=named.named(piece.outer))
    for group, members in by_name._asdict().items():
      for name, x in members.items():
        groups[group][f'{p}/{name}'] = x
  document: dict[str, object] = {
    'held': [[*version, digest] for version, digest in held]
  }
  if point:
    document[POINT] = point
  try:
    checkpoints.save(groups, document)
  except Exception:  # whatever it was, the run goes on; the last one stays
    logging.exception('a snapshot failed')
    return False
  return True
