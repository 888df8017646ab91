"""Packed conversations as they are stored, and as batches.

A row has `data.sequence` entries of 32 bits and holds whole conversations. The
two highest bits of an entry say whether its token is supervised, and whether a
conversation starts there. Padding counts as a conversation without answers.
"""

import bisect
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

SUPERVISED, STARTS = np.uint32(1 << 31), np.uint32(1 << 30)
ID = np.uint32((1 << 30) - 1)

Entries = NDArray[np.uint32]


def entries(ids: Entries, supervised: NDArray[np.bool_]) -> Entries:
  """Returns one conversation. Nothing precedes its first token to predict it."""
  found = np.where(supervised, ids | SUPERVISED, ids)
  found[:1] = ids[:1] | STARTS
  return found


def of_text(ids: NDArray[np.integer], end: int | None) -> Entries:
  """Returns a window of plain text, whose documents `end` may separate."""
  found = ids.astype(np.uint32) | SUPERVISED
  if end is not None:
    found[1:][ids[:-1] == end] |= STARTS
  return found


def packed(conversations: Sequence[Entries], length: int) -> Entries:
  """Returns rows, end to end, that are filled by best fit in decreasing order."""
  rows: list[list[Entries]] = []
  room: list[
    tuple[int, int]
  ] = []  # The free entries of each row, and its index.
  for conversation in sorted(conversations, key=len, reverse=True):
    place = bisect.bisect_left(room, (len(conversation), 0))
    if place == len(room):
      room.append((length, len(rows)))
      rows.append([])
    free, index = room.pop(place)
    rows[index].append(conversation)
    bisect.insort(room, (free - len(conversation), index))
  found = np.zeros((len(rows), length), np.uint32)
  for row, parts in zip(found, rows, strict=True):
    used = sum(map(len, parts))
    row[:used] = np.concatenate(parts)
    row[used : used + 1] = STARTS
  return found.reshape(-1)


def batch(
  windows: Sequence[NDArray[np.integer]], rows: int, length: int
) -> dict[str, NDArray[np.generic]]:
  """Returns windows of up to `length + 1` entries as a batch of `rows`.

  Returns:
    'tokens' [rows, length + 1], the 'mask' [rows, length] of the supervised
    targets, and the 'documents' [rows, length] that number the inputs.
  """
  found = np.zeros((rows, length + 1), np.uint32)
  for row, window in zip(found, windows, strict=False):
    row[: len(window)] = window
  return {
    'tokens': (found & ID).astype(np.int32),
    'mask': (found[:, 1:] & SUPERVISED) > 0,
    'documents': np.cumsum(
      (found[:, :-1] & STARTS) > 0, axis=1, dtype=np.int32
    ),
  }
