"""The tapes of a syncer in several shards, as one.

The coordinator's tape tells who was in the run and how it began and ended; of
the others only what is about their fragments counts. Each writes of fragment i
and means i N + s.
"""

from collections.abc import Sequence
import functools
import heapq
import json
import operator
import pathlib
from typing import Any

from diloco_jax.run_dir import RunDir

Row = dict[str, Any]

OF_FRAGMENTS = ('merge', 'round_closed', 'refused')
BOOKS = ('island_total',)


# A syncer logs all totals when a run ends. It also logs those of its oldest
# incarnations right after an `ended` line, in order to forget them.
OPEN, _ENDED, _EVICTING, CLOSED = range(4)


def accounting_after(state: int, kind: str) -> int:
  """Returns the state after a line, which is CLOSED once totals are final."""
  if kind == 'run_started':
    return OPEN
  if state == CLOSED or (state == _EVICTING and kind == 'finished'):
    return CLOSED
  if kind in BOOKS:
    return CLOSED if state == OPEN else _EVICTING
  return _ENDED if kind == 'ended' else OPEN


def is_closed(tape: Sequence[Row]) -> bool:
  """Returns whether the last syncer has logged the final totals."""
  kinds = (line['kind'] for line in tape)
  return functools.reduce(accounting_after, kinds, OPEN) == CLOSED


def in_whole(line: Row, shard: int, count: int) -> Row:
  """A line of one shard's tape; its fragment as the whole run numbers it."""
  if 'fragment' not in line:
    return line
  return {**line, 'fragment': line['fragment'] * count + shard}


def combined(tapes: Sequence[Sequence[Row]], digest: str = '') -> list[Row]:
  """The tape that one syncer would have written, as far as figures need it.

  Args:
    tapes: of each shard, in their order.
    digest: of the parameters that all shards have given.
  """
  count = len(tapes)
  told: list[list[Row]] = []
  for shard, tape in enumerate(tapes):
    told.append(
      [
        in_whole(line, shard, count)
        for line in tape
        if line['kind'] in OF_FRAGMENTS
        or (not shard and line['kind'] not in BOOKS)
      ]
    )
  lines = list(heapq.merge(*told, key=operator.itemgetter('t_s')))
  sizes = _sizes(tapes)
  for place, line in enumerate(lines):
    if line['kind'] == 'run_started' and sizes:
      lines[place] = {
        **line,
        'sizes': sizes,
        'fragments': len(sizes),
        'stride': line['period'] // len(sizes),
      }
    elif line['kind'] == 'finished':
      merges = sum(x['kind'] == 'merge' for x in lines)
      lines[place] = {**line, 'merges': merges, 'params_digest': digest}
  closed = is_closed(tapes[0])
  return lines + _totals(tapes) if closed else _totals(tapes) + lines


def _sizes(tapes: Sequence[Sequence[Row]]) -> list[int]:
  """Parameters in each fragment; [] where a shard has not begun."""
  each = []
  for tape in tapes:
    begun = [x['sizes'] for x in tape if x['kind'] == 'run_started']
    if not begun:
      return []
    each.append(begun[-1])
  return [size for row in zip(*each, strict=True) for size in row]


def _totals(tapes: Sequence[Sequence[Row]]) -> list[Row]:
  """The books of each incarnation of an island, over all its fragments."""
  totals: dict[tuple[int, int], Row] = {}
  for tape in tapes:
    newest = {
      (x['island'], x['incarnation']): x for x in tape if x['kind'] in BOOKS
    }
    for key, line in newest.items():
      total = totals.get(key)
      if total is None:
        totals[key] = dict(line)
        continue
      for name, value in line.items():
        if name.endswith('_token_params') or name == 'lost_steps':
          total[name] += value
  return [totals[key] for key in sorted(totals)]


def write_digest(workdir: pathlib.Path, digest: str) -> None:
  """Of the parameters that all shards have given."""
  text = json.dumps({'params_digest': digest})
  RunDir(workdir).gathered.write_text(text, encoding='utf-8')


def read_digest(workdir: pathlib.Path) -> str:
  """'' where the parameters were not put together."""
  try:
    text = RunDir(workdir).gathered.read_text(encoding='utf-8')
    return str(json.loads(text)['params_digest'])
  except (OSError, ValueError, KeyError, TypeError):
    return ''
