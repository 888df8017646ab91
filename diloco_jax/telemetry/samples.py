"""Which samples each step has read, by the syncer's tape."""

import bisect
from collections.abc import Iterable, Mapping
from typing import Any

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges

Who = tuple[int, int]  # island, incarnation


_RANGES_MAX = 8  # Of an account, before its consumed ones are set aside.


class Reading:
  """Follows which samples each incarnation reads, and counts the repeats.

  Attributes:
    accounts: The samples of each incarnation, in the order of admission.
      `account.after(a).cut(b)[0]` are those of the steps after a, up to b.
    first_steps: Where the accounts began that `on_tape` has shortened.
  """

  def __init__(self, tape: Iterable[Mapping[str, Any]] = ()) -> None:
    self.accounts: dict[Who, sample_ranges.Account] = {}
    self.first_steps: dict[Who, int] = {}
    # Until a resume adds lanes, their number tells no samples apart.
    self._lanes = 0
    # By data set, the sorted and disjoint ranges that have left the accounts.
    self._consumed: dict[str, list[m.SampleRange]] = {}
    self._repeats = 0  # Among those.
    for line in tape:
      self.enter(line)

  def enter(self, line: Mapping[str, Any]) -> None:
    """Applies a line of the event log to the accounts."""
    found = self.accounts
    if line['kind'] == 'run_started' and line.get('first_lanes'):
      self._lanes = line['lanes']
    if line['kind'] == sample_ranges.DIVIDED:
      newest = dict(found.keys())
      for lane, island in enumerate(line['owners']):
        if (who := (island, newest.get(island, 0))) in found:
          found[who] = found[who]._replace(
            ranges=(m.SampleRange(lane, 0, 0, -1),)
          )
    if line['kind'] not in sample_ranges.LINES:
      return
    who = line['island'], line['incarnation']
    if line['kind'] == sample_ranges.ADMITTED:
      data = m.DataSet(*line['data']) if 'data' in line else None
      own = m.SampleRange(
        line.get('lane', line['island']),
        0 if data else self._lanes,
        line['begin'],
        -1,
      )
      batch, step = line['samples_per_step'], line['first_step']
      own = own._replace(begin=own.begin - batch * line.get('repeats', 0))
      found[who] = sample_ranges.Account(batch, step, (own,), data=data)
    elif line['kind'] == sample_ranges.OFFERED:
      offered = m.SampleRange(
        line['lane'],
        0 if found[who].data else self._lanes,
        line['begin'],
        line['end'],
      )
      found[who] = found[who]._replace(
        offered=offered, skips=bool(line.get('skips'))
      )
    elif line['kind'] == sample_ranges.TAKEN:
      found[who] = found[who].taken(line['step'])

  def on_tape(self, line: Mapping[str, Any]) -> None:
    """Like `enter`, but keeps the accounts short."""
    self.enter(line)
    if line['kind'] != sample_ranges.OFFERED:
      return
    who = line['island'], line['incarnation']
    account = self.accounts[who]
    if len(account.ranges) > _RANGES_MAX:
      self.first_steps.setdefault(who, account.step)
      self.accounts[who] = account.after(line['spent_step'])
      for x in account.cut(line['spent_step'])[0]:
        if x.lane >= 0:
          self._consume(self._consumed.setdefault(account.key, []), x)

  def _consume(self, known: list[m.SampleRange], x: m.SampleRange) -> None:
    first = bisect.bisect_left(known, x[:3], key=lambda y: (*y[:2], y.end))
    stop = bisect.bisect_right(known, (*x[:2], x.end), key=lambda y: y[:3])
    touching = [x, *known[first:stop]]
    self._repeats += repeats(touching)
    known[first:stop] = [
      min(touching)._replace(end=max(y.end for y in touching))
    ]

  def repeats(self, steps: Mapping[Who, int]) -> int:
    """Returns the repeated samples, given the last step of each incarnation."""
    read = {key: list(x) for key, x in self._consumed.items()}
    for who, account in self.accounts.items():
      own = account.cut(steps[who])[0]
      read.setdefault(account.key, []).extend(x for x in own if x.lane >= 0)
    return self._repeats + sum(map(repeats, read.values()))


def repeats(ranges: Iterable[m.SampleRange]) -> int:
  """How many samples of these ranges, all with an end, are one too many."""
  count = 0
  reached: dict[tuple[int, int], int] = {}
  for x in sorted(ranges):
    before = reached.get((x.lane, x.lanes), x.begin)
    count += max(0, min(before, x.end) - x.begin)
    reached[x.lane, x.lanes] = max(before, x.end)
  return count
