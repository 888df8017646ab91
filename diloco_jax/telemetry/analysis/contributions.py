"""What each island has added to the model, according to the event log."""

import collections
from collections.abc import Iterator, Sequence

from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.guard import deviation
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.jsonl import Row

# An island is left out if it misses this many rounds, and nine in ten.
_MISSED_MIN = 24


class _Island:
  """The sums of one island index, over all its incarnations."""

  def __init__(self) -> None:
    self.token_params = 0
    self.weight = 0.0  # Its shares of the merges' weights, times their sizes.
    self.merges = self.steps = 0  # Without the final merges.
    self.missed = 0
    # In merges.
    self.staleness: collections.Counter[int] = collections.Counter()
    self.limit = ''
    self.limits: collections.Counter[str] = collections.Counter()  # In merges.
    self.warnings: dict[str, str] = {}  # By cause.

  @property
  def usual_limit(self) -> str:
    return max(self.limits, key=self.limits.__getitem__, default='')


class Contributions:
  """Accumulates the syncer's decisions by island."""

  def __init__(self) -> None:
    self._islands: dict[int, _Island] = {}
    self._merges = 0

  def _of(self, index: int) -> _Island:
    if index not in self._islands:
      self._islands[index] = _Island()
    return self._islands[index]

  def on_merge(self, line: Row, size: int) -> None:
    """Counts a merge of a fragment with `size` parameters."""
    is_regular = not line.get('drain')
    self._merges += is_regular
    total = sum(x[5] for x in line['inputs'])
    for index, _, _, steps, tokens, weight, *_ in line['inputs']:
      island = self._of(index)
      island.weight += size * weight / total if total else 0.0
      island.token_params += tokens * size
      island.merges += is_regular
      island.steps += is_regular * steps
    for (index, *_), age in zip(
      line['inputs'], line.get('staleness', ()), strict=False
    ):
      self._of(index).staleness[age] += 1
    for index, why in line.get('left_out', ()):
      self._of(index).missed += why in ('late', 'holds_old_version')
    for index, _ in line.get('steps', ()):
      self._of(index).limits[self._of(index).limit] += 1

  def on_tape(self, line: Row) -> None:
    """Follows the syncer's verdicts on islands."""
    kind = line['kind']
    if kind in ('joined', 'island_limit'):
      self._of(line['island']).limit = line.get('limit', '')
    elif kind == 'island_warning':
      self._of(line['island']).warnings[line['cause']] = logs.warning_of(line)
    elif kind == 'run_started':
      for island in self._islands.values():
        island.limit = ''

  def rows(self, outpaced: bool = False) -> list[Row]:
    """Returns a row for each island; docs/metrics.md defines the columns.

    `outpaced` says that merges are meant to overwrite the work of slow islands.
    """
    total = sum(x.token_params for x in self._islands.values())
    weight = sum(x.weight for x in self._islands.values())
    return [
      {
        'island': index,
        'token_share': x.token_params / total if total else None,
        'weight_share': x.weight / weight if weight else None,
        'merge_share': x.merges / self._merges if self._merges else None,
        'effective_h': x.steps / x.merges if x.merges else None,
        **_staleness(x.staleness),
        'limited_by': x.usual_limit or None,
        'warnings': list(_warnings(index, x, outpaced)),
      }
      for index, x in sorted(self._islands.items())
    ]


def _staleness(counts: collections.Counter[int]) -> Row:
  if not counts:
    return {}
  mean = sum(age * n for age, n in counts.items()) / counts.total()
  return {'staleness_mean': mean, 'staleness_max': max(counts)}


def _warnings(index: int, island: _Island, outpaced: bool) -> Iterator[str]:
  yield from (x for cause, x in island.warnings.items() if cause not in s.LINKS)
  if island.usual_limit in s.LINKS:
    line = {'island': index, 'cause': island.usual_limit}
    yield island.warnings.get(island.usual_limit) or logs.warning_of(line)
  is_left_out = island.missed >= max(_MISSED_MIN, 9 * island.merges)
  # A quorum that sets the pace is meant to leave the slower islands out.
  if is_left_out and not outpaced and deviation.LEFT_OUT not in island.warnings:
    line = {'island': index, 'cause': deviation.LEFT_OUT}
    yield logs.warning_of(line)


def slow_islands(rows: Sequence[Row]) -> set[int]:
  """Returns the islands that have not set the pace, unless all are such."""
  slow = {x['island'] for x in rows if x['limited_by']}
  return slow if len(slow) < len(rows) else set()
