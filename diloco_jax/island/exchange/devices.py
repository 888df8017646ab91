"""An island's devices, as its first host commands them.

It has the other hosts run each operation too. They keep their parts of the results under
a *ticket*, for as long as this host has a reference to them.
"""

import collections
from collections.abc import Mapping
import dataclasses
import weakref

import numpy as np

from diloco_jax.island.exchange import moving
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.boundary import Boundary
from diloco_jax.island.multihost import group
from diloco_jax.pytrees import PyTree


@dataclasses.dataclass(frozen=True, eq=False)
class Held:
  """A group of arrays on the devices, or in their pinned host memory."""

  arrays: programs.Group
  ticket: group.Ticket = 0


class Devices:
  """Only the training thread may `run`. Any thread may `give` and `fetch`.

  Attributes:
    island: The island's index, or until it has joined, the one that it expects.
  """

  def __init__(self, boundary: Boundary, peers: group.Peers) -> None:
    self.boundary, self.is_alone = boundary, peers.is_alone
    self.island = 0
    self._peers = peers
    self._unused: collections.deque[group.Ticket] = collections.deque()

  def _held(self, arrays: programs.Group, ticket: group.Ticket) -> Held:
    held = Held(arrays, ticket)
    if not self.is_alone:
      weakref.finalize(held, self._unused.append, ticket)
    return held

  def _order(self, what: str, **how: object) -> int:
    unused = [self._unused.popleft() for _ in range(len(self._unused))]
    return self._peers.order(what, unused=unused, island=self.island, **how)

  def programs_of(self, fragment: int) -> programs.Programs:
    return self.boundary.programs_of(self.island)[fragment]

  def warm_up(self, params: PyTree) -> None:
    self._order(group.WARM_UP)
    self.boundary.warm_up(params, self.island)

  def run(
    self,
    params: PyTree,
    fragment: int,
    operation: str,
    given: Mapping[str, Held],
  ) -> tuple[PyTree, dict[str, Held]]:
    """Dispatches an operation of the `Boundary` on all hosts."""
    tickets = {kind: x.ticket for kind, x in given.items()}
    number = self._order(
      group.EXCHANGE, fragment=fragment, operation=operation, given=tickets
    )
    groups = {kind: x.arrays for kind, x in given.items()}
    params, results = self.boundary.run(
      params, fragment, operation, groups, self.island
    )
    return params, {
      kind: self._held(x, f'{number}/{kind}') for kind, x in results.items()
    }

  def give(self, fragment: int, values: Mapping[str, PyTree]) -> Held:
    """Places a group of this host."""
    ticket = self._peers.give(
      values, self.boundary.shardings(fragment), fragment
    )
    return self._held(self.boundary.hold(fragment, values), ticket)

  def fetch(self, held: Held, key: str) -> np.ndarray:
    """Returns all of one array on this host."""
    if self.is_alone:
      return moving.on_host({key: held.arrays[key]})[key]
    return self._peers.fetch(held.ticket, key, held.arrays[key])
