"""The parts into which an upload filter divides a model (rule 21).

With M parts, the island with the index k trains the part k mod M. A part is *vacant*
while none of its islands is present. A count of 0 parts means an undivided model.
"""

from collections.abc import Iterable


def vacant(present: Iterable[int], parts: int) -> frozenset[int]:
  """Returns the parts that none of these island indices trains."""
  if not parts:
    return frozenset()
  return frozenset(range(parts)) - {k % parts for k in present}


def preferred(
  indices: Iterable[int], present: Iterable[int], parts: int
) -> list[int]:
  """Returns the indices that have a vacant part, or all if none has, in order.

  Args:
    indices: Those that a newcomer could take.
    present: The indices of the islands that are present or on their way.
    parts: The number of parts.
  """
  choices = list(indices)
  needed = vacant(present, parts)
  if not needed:
    return choices
  return [k for k in choices if k % parts in needed] or choices
