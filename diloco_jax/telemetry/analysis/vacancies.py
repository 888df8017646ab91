"""Counts the merges during which a part of a filtered model had no island."""

import collections

from diloco_jax.telemetry.jsonl import Row


class Vacancies:
  """Follows the decisions of the syncer's first shard."""

  def __init__(self) -> None:
    self._vacant: list[int] = []
    self._missed: collections.Counter[int] = collections.Counter()  # By part.
    self._merges = 0

  def on_tape(self, line: Row) -> None:
    if line['kind'] == 'merge':
      self._merges += 1
      self._missed.update(self._vacant)
    elif line['kind'] == 'parts_vacant':
      self._vacant = list(line['vacant'])
    elif line['kind'] == 'run_started':  # That syncer logs its own findings.
      self._vacant = []

  def rows(self) -> list[Row]:
    """Returns a row for each part that has missed a merge."""
    return [
      {
        'part': part,
        'merge_share': missed / self._merges,
        'is_vacant': part in self._vacant,
      }
      for part, missed in sorted(self._missed.items())
    ]


def warning(row: Row) -> str:
  """Returns the sentence for one of `Vacancies.rows`."""
  ending = ', and still has none' if row['is_vacant'] else ''
  return (
    f'part {row["part"]} of the upload filter had no island during'
    f' {row["merge_share"]:.1%} of the merges{ending}'
  )
