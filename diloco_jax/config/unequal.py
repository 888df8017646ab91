"""Parses `launch.unequal`, which gives single islands settings of their own."""

import contextlib
import re


def items(text: str) -> list[tuple[int, str, str]]:
  """Returns '2.data.batch=4' as [(2, 'data.batch', '4')], or raises ValueError."""
  found = []
  for item in re.split(r'[,\s]+', text.strip()):
    match = re.fullmatch(r'(\d+)\.([\w.]+)=(.+)', item)
    if match is not None:
      found.append((int(match[1]), match[2], match[3]))
    elif item:
      raise ValueError(item)
  return found


def total_batch(text: str, islands: int, batch: int) -> int:
  """Returns the sum of the islands' batch sizes, which are `batch` by default."""
  own = {}
  with contextlib.suppress(ValueError):  # `overrides.check` reports it.
    own = {k: int(x) for k, path, x in items(text) if path == 'data.batch'}
  return batch * islands + sum(x - batch for k, x in own.items() if k < islands)
