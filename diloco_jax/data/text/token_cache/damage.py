"""Counts the records of a source that were repaired or left out."""

from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.token_cache import encoding
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

UNREADABLE_PERCENT_MAX = 1
# The final share of unreadable records is estimated only after this many.
_EVIDENCE_MIN = 100
_NOTES = {
  'repaired': 'had half of a surrogate pair or an invalid byte, which became U+FFFD',
  'unreadable': 'are unreadable, and left out by data.skip_unusable',
}


class Tally:
  """The counts of one source, from a position at which it is read."""

  def __init__(self, path: str, start: encoding.Position) -> None:
    self._path = path
    self._finished = start  # Only its counts matter, which are of whole inputs.
    self._repaired = start.repaired
    self._unreadable = start.unreadable
    self._records = 0  # Since the start.
    self._first: Problem | None = None

  def add(
    self, chunk: base.Documents | base.Conversations, share_read: float
  ) -> None:
    """Counts a chunk, and raises UserError once the limit is out of reach.

    Args:
      chunk: The next chunk of the current input.
      share_read: The share of all bytes that this tally has seen, or 0 if that
        is unknown.
    """
    self._records += len(
      chunk.items if isinstance(chunk, base.Conversations) else chunk.texts
    )
    if not isinstance(chunk, base.Texts):
      return
    self._repaired += chunk.repaired
    self._unreadable += len(chunk.unreadable)
    self._records += len(chunk.unreadable)
    if chunk.unreadable and self._first is None:
      self._first = chunk.unreadable[0].problems[0]
    if share_read and self._unreadable >= _EVIDENCE_MIN:
      # Records differ in size, so the estimate gets a margin.
      if _is_too_many(self._unreadable, 2 * self._records / share_read):
        raise self._refusal(self._records)

  def finish_input(self) -> None:
    self._finished = encoding.Position(
      repaired=self._repaired, unreadable=self._unreadable
    )

  def position(self, index: int, pieces: int, done: int) -> encoding.Position:
    """Returns a position, with the counts of the inputs that precede it."""
    own = self._finished
    return encoding.Position(index, pieces, done, own.repaired, own.unreadable)

  def totals(self, readable: int) -> dict[str, int]:
    """Returns `Manifest.counts`. Raises UserError if too much is unreadable."""
    records = readable + self._unreadable
    if _is_too_many(self._unreadable, records):
      raise self._refusal(records)
    counts = {'repaired': self._repaired, 'unreadable': self._unreadable}
    return {name: x for name, x in counts.items() if x}

  def _refusal(self, records: int) -> UserError:
    problem = Problem(
      f'data.path={self._path}',
      f'{self._unreadable:,} unreadable records among {records:,}',
      f'at most {UNREADABLE_PERCENT_MAX}%',
      'repair or remove the damaged files',
    )
    return UserError([problem, *filter(None, [self._first])])


def _is_too_many(unreadable: int, records: float) -> bool:
  return 100 * unreadable > UNREADABLE_PERCENT_MAX * records


def notes(made: Manifest, path: str) -> list[str]:
  """Returns a sentence for each kind of damage that a source has."""
  return [
    f'{made.counts[name]:,} of the records in {path} {text}'
    for name, text in _NOTES.items()
    if name in made.counts
  ]
