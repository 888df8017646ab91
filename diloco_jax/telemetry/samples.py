"""Which samples each step has read, by the syncer's tape."""

from collections.abc import Iterable, Mapping
from typing import Any

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges

Who = tuple[int, int]  # island, incarnation


def accounts(
  tape: Iterable[Mapping[str, Any]],
) -> dict[Who, sample_ranges.Account]:
  """Of each incarnation from its first step on, in the order of admission.

  `account.after(a).cut(b)[0]` are the samples of the steps after a, up to b.
  """
  found: dict[Who, sample_ranges.Account] = {}
  lanes = 0  # Until a resume adds some, their number tells no samples apart.
  for line in tape:
    if line['kind'] == 'run_started' and line.get('first_lanes'):
      lanes = line['lanes']
    if line['kind'] == sample_ranges.DIVIDED:
      newest = dict(found.keys())
      for lane, island in enumerate(line['owners']):
        if (who := (island, newest.get(island, 0))) in found:
          found[who] = found[who]._replace(
            ranges=(m.SampleRange(lane, 0, 0, -1),)
          )
    if line['kind'] not in sample_ranges.LINES:
      continue
    who = line['island'], line['incarnation']
    if line['kind'] == sample_ranges.ADMITTED:
      data = m.DataSet(*line['data']) if 'data' in line else None
      own = m.SampleRange(
        line.get('lane', line['island']),
        0 if data else lanes,
        line['begin'],
        -1,
      )
      batch, step = line['samples_per_step'], line['first_step']
      found[who] = sample_ranges.Account(batch, step, (own,), data=data)
    elif line['kind'] == sample_ranges.OFFERED:
      offered = m.SampleRange(
        line['lane'],
        0 if found[who].data else lanes,
        line['begin'],
        line['end'],
      )
      found[who] = found[who]._replace(
        offered=offered, skips=bool(line.get('skips'))
      )
    elif line['kind'] == sample_ranges.TAKEN:
      found[who] = found[who].taken(line['step'])
  return found


def repeats(ranges: Iterable[m.SampleRange]) -> int:
  """How many samples of these ranges, all with an end, are one too many."""
  count = 0
  reached: dict[tuple[int, int], int] = {}
  for x in sorted(ranges):
    before = reached.get((x.lane, x.lanes), x.begin)
    count += max(0, min(before, x.end) - x.begin)
    reached[x.lane, x.lanes] = max(before, x.end)
  return count
