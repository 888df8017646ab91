"""Answers questions about all islands by looking only at those that have changed.

A *column* holds the result of one function for each island. The function must be
defined at the top of a module, and depend only on its arguments. Columns are a cache
and no part of the state: a copy of the islands takes them over, and the original
computes them again if it is asked.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping
import weakref

from diloco_jax.protocol.syncer import state as s

# A deadline in a column is trusted only up to this much rounding error.
MARGIN_S = 1e-3


class Column[V: Hashable]:
  """A value for each island, or None for an island that it does not concern.

  Attributes:
    values: The values of all islands, in the order of their ids.
    groups: The ids of the islands with each value other than None.
    total: The sum of the values that are integers, in which True counts as 1.
    stale: The islands that have changed since their values were computed.
    given: The function's arguments after the island.
  """

  def __init__(
    self, values: Mapping[int, V | None], given: tuple[object, ...]
  ) -> None:
    self.values: dict[int, V | None] = dict.fromkeys(values)
    self.groups: dict[V, set[int]] = {}
    self.total = 0
    self.stale: set[int] = set()
    self.given = given
    for index, value in values.items():
      self.put(index, value)

  def put(self, index: int, value: V | None) -> None:
    old = self.values[index]
    self.values[index] = value
    if old is not None:
      self.total -= old if isinstance(old, int) else 0
      self.groups[old].remove(index)
      if not self.groups[old]:
        del self.groups[old]
    if value is not None:
      self.total += value if isinstance(value, int) else 0
      self.groups.setdefault(value, set()).add(index)


class Islands(dict[int, s.Island]):
  """The islands in the order of their ids, with their columns."""

  def __init__(self, before: Mapping[int, s.Island]) -> None:
    super().__init__(before)
    self.columns: dict[Callable[..., Hashable], Column[Hashable]] = {}
    self._changed: set[int] = set()
    self._before: weakref.ref[Islands] | None = None
    if isinstance(before, Islands):
      self.columns, before.columns = before.columns, {}
      self._before = weakref.ref(before)

  def __reduce__(self) -> tuple[object, ...]:
    return dict, (dict(self),)

  def put(self, island: s.Island) -> None:
    index = island.id
    is_new = index not in self
    is_in_order = not is_new or index > next(reversed(self), index - 1)
    self[index] = island
    self._changed.add(index)
    if not is_in_order:
      self.columns = {}
      for key in sorted(self):
        self[key] = self.pop(key)
    for kept in self.columns.values():
      kept.stale.add(index)
      if is_new:
        kept.values[index] = None


def changed(
  old: Mapping[int, s.Island], new: Mapping[int, s.Island]
) -> Iterable[int]:
  """Returns the ids of all islands that may differ between two states."""
  if isinstance(new, Islands) and new._before and new._before() is old:
    return new._changed
  return new


def column[V: Hashable](
  islands: Mapping[int, s.Island],
  of: Callable[..., V | None],
  given: tuple[object, ...],
) -> Column[V]:
  """Returns the column of `of(island, *given)`, until the next change."""
  known = islands.columns if isinstance(islands, Islands) else {}
  found = known.get(of)
  if found is None or found.given != given:
    values = {k: of(x, *given) for k, x in islands.items()}
    found = known[of] = Column[Hashable](values, given)
  while found.stale:
    index = found.stale.pop()
    value = of(islands[index], *given)
    if value != found.values[index]:
      found.put(index, value)
  found.given = given  # The same objects compare faster than equal ones.
  return found  # type: ignore[return-value]


def is_live(island: s.Island) -> bool:
  return island.status == s.LIVE and island.id >= 0
