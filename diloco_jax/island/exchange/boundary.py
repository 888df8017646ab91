"""What runs on an island's devices at a step boundary, fragment by fragment.

Every process of an island runs the same operations in the same order. They keep no
state: each takes the parameters and groups of arrays, and returns both.
"""

import collections
from collections.abc import Callable, Collection, Mapping
from typing import Protocol

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import moving
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.programs import ANCHOR
from diloco_jax.island.exchange.programs import BROADCAST
from diloco_jax.island.exchange.programs import CHECKS
from diloco_jax.island.exchange.programs import CODEC
from diloco_jax.island.exchange.programs import DELTA
from diloco_jax.island.exchange.programs import MERGE
from diloco_jax.island.exchange.programs import NEW
from diloco_jax.island.exchange.programs import RULE
from diloco_jax.island.exchange.programs import Group
from diloco_jax.island.exchange.programs import Groups
from diloco_jax.island.exchange.views import Location
from diloco_jax.island.exchange.views import Starts
from diloco_jax.pytrees import PyTree
from diloco_jax.training import sharding

# The operations. An adoption is named by its mode: `programs.BY_RULE`, or a built-in one.
START, SEND, REPEAT = 'start', 'send', 'repeat'
RESUME = 'resume'  # It adopts after merges that the island may have missed.
_OFFLOADED = ANCHOR, NEW, RULE, CODEC, DELTA


class Loop(Protocol):
  """Converts the parameters of a user's loop, as `own_loop.Placement` does."""

  def inward(self, tree: PyTree) -> PyTree: ...

  def updated(
    self,
    tree: PyTree,
    names: Collection[str],
    update: Callable[[PyTree], PyTree],
    *,
    adopts: bool,
  ) -> PyTree: ...


class Boundary:
  """Runs the programs of each fragment.

  Attributes:
    design: The rule and the codecs.
    offloads: Whether anchors and states wait in pinned host memory. It may be turned on
      at any time, and differ between the processes.
  """

  def __init__(
    self,
    partition: A.Partition,
    design: programs.Design,
    shardings: PyTree,
    *,
    offloads: bool = False,
    loop: Loop | None = None,
  ) -> None:
    self.design, self.offloads, self._loop = design, offloads, loop
    self._locations = [
      Location(partition, p, shardings) for p in range(len(partition.sizes))
    ]
    self._programs: dict[int, list[programs.Programs]] = {}
    self._first = jax.tree.leaves(shardings)[0]
    self._indices: dict[int, jax.Array] = {}
    self._placed_starts: dict[int, Starts] = {}

  def programs_of(self, island: int = 0) -> list[programs.Programs]:
    """Returns those of each fragment. Only an upload filter makes islands differ."""
    uploads = self.design.uploads
    place = island % uploads.islands if uploads else 0
    if place not in self._programs:
      self._programs[place] = [
        programs.of(self.design.of(p, place), x)
        for p, x in enumerate(self._locations)
      ]
    return self._programs[place]

  @property
  def is_in_host_memory(self) -> bool:
    """Whether a value that `hold` has placed lies in the memory of the host."""
    return self.offloads or moving.is_one_cpu(self._first)

  def shardings(self, fragment: int) -> dict[str, jax.sharding.Sharding]:
    """Returns the sharding of every array of a fragment's groups, by its key."""
    shapes = self.programs_of()[fragment].shapes.values()
    found = {k: x.sharding for own in shapes for k, x in own.items()}
    # Under an upload filter, another island's codec may have more states.
    return collections.defaultdict(
      lambda: programs.replicated(self._first), found
    )

  def value_shardings(self, fragment: int) -> dict[str, jax.sharding.Sharding]:
    """Returns how a fragment's values lie in the parameters, by name."""
    location = self._locations[fragment]
    shardings = [x.sharding for x in location.view.values]
    return dict(zip(location.names, shardings, strict=True))

  def hold(self, fragment: int, values: Mapping[str, PyTree]) -> Group:
    """Places a group of the host, and waits so that no step has to."""
    where = self.shardings(fragment)
    if self.offloads:
      where = {
        k: where[k].with_memory_kind(sharding.HOST_MEMORY) for k in values
      }
    held = {k: moving.place(x, where[k]) for k, x in values.items()}
    jax.block_until_ready(held)
    return held

  def _index(self, island: int) -> jax.Array:
    """Returns an island's index, which crosses to the devices only once."""
    if island not in self._indices:
      where = programs.replicated(self._first)
      self._indices[island] = moving.place(np.array(island, np.int32), where)
    return self._indices[island]

  def _starts(self, fragment: int) -> Starts:
    """Returns the starts of a fragment's slices, which also cross only once."""
    if fragment not in self._placed_starts:
      where = programs.replicated(self._first)
      starts = self._locations[fragment].starts
      self._placed_starts[fragment] = {
        k: moving.place(x, where) for k, x in starts.items()
      }
    return self._placed_starts[fragment]

  def _settled(self, results: PyTree) -> PyTree:
    """Waits on several CPUs, which abort if the collectives of programs overlap."""
    must_wait = self._first.num_devices > 1 and jax.default_backend() == 'cpu'
    return jax.block_until_ready(results) if must_wait else results

  def _moved(self, arrays: Group, memory: str) -> Group:
    if not self.offloads:
      return arrays
    return {k: moving.to_memory(x, memory) for k, x in arrays.items()}

  def _loaded(self, given: Groups, *kinds: str) -> Groups:
    """Returns groups on the devices. A missing one is empty."""
    return {
      kind: programs.group(kind, self._moved(given[kind], 'device').values())
      if given.get(kind)
      else {}
      for kind in kinds
    }

  def _new(self, own: programs.Programs, given: Groups) -> Group:
    """Returns a broadcast's value, which may come whole, encoded or as a difference."""
    if NEW in given:
      return self._loaded(given, NEW)[NEW]
    new: Group = self._settled(
      own.decode(self._loaded(given, BROADCAST)[BROADCAST])
    )
    if A.quantizes(self.design.download):
      new = self._settled(own.add(self._loaded(given, ANCHOR)[ANCHOR], new))
    return new

  def _adopt(
    self, params: PyTree, fragment: int, mode: str, given: Groups, island: int
  ) -> tuple[PyTree, Groups]:
    own = self.programs_of(island)[fragment]
    location = self._locations[fragment]
    local = location.take(params)
    starts = self._starts(fragment)
    if mode == REPEAT:
      new = self._settled(
        own.repeat(local, starts, self._loaded(given, ANCHOR)[ANCHOR])
      )
    else:
      new = self._new(own, given)
    results: Groups = {NEW: given.get(NEW) or new}
    if mode == RESUME:
      before = self._loaded(given, RULE, ANCHOR)
      results[RULE] = self._settled(own.trim(before[RULE], before[ANCHOR], new))
    if mode in (REPEAT, RESUME) or not (needed := own.needs(mode)):
      local = own.overwrite(local.whole, local.split, starts, new)
    else:
      groups = self._loaded({x: given.get(x, {}) for x in needed}, RULE, *MERGE)
      groups[NEW], state = new, groups.pop(RULE)
      memory = {x.sharding.memory_kind for x in given.get(RULE, {}).values()}
      receive = own.receive[memory == {sharding.HOST_MEMORY}]
      local, state, has_worked = receive(
        local, starts, state, groups, self._index(island), mode
      )
      results |= {RULE: state, CHECKS: {CHECKS: has_worked}}
    return location.put(params, self._settled(local)), results

  def _run(
    self,
    params: PyTree,
    fragment: int,
    operation: str,
    given: Groups,
    island: int,
  ) -> tuple[PyTree, Groups]:
    own, index = self.programs_of(island)[fragment], self._index(island)
    if operation == START:
      return params, own.start(self._loaded(given, ANCHOR)[ANCHOR], index)
    if operation == SEND:
      groups = self._loaded(given, ANCHOR, RULE, CODEC)
      local = self._locations[fragment].take(params)
      return params, own.send(local, self._starts(fragment), groups, index)
    return self._adopt(params, fragment, operation, given, island)

  def run(
    self,
    params: PyTree,
    fragment: int,
    operation: str,
    given: Groups,
    island: int,
  ) -> tuple[PyTree, Groups]:
    """Dispatches an operation. An adoption may donate the fragment's parameters."""
    results: Groups = {}

    def update(params: PyTree) -> PyTree:
      params, found = self._run(params, fragment, operation, given, island)
      results.update(self._settled(found))
      return params

    if self._loop is None or operation == START:
      params = update(params)
    else:
      names, adopts = self._locations[fragment].tensors, operation != SEND
      params = self._loop.updated(params, names, update, adopts=adopts)
    return params, {
      kind: self._moved(x, sharding.HOST_MEMORY) if kind in _OFFLOADED else x
      for kind, x in results.items()
      if x
    }

  def warm_up(self, params: PyTree, island: int = 0) -> None:
    """Compiles the programs of a period, without running the exchange."""
    if self._loop is not None:
      params = self._loop.inward(params)
    for location in self._locations:
      location.warm_up(params)
    fragment_of = {own: p for p, own in enumerate(self.programs_of(island))}
    for own, p in fragment_of.items():
      for lowered in own.lowered(
        self._starts(p),
        encodes=not self.is_in_host_memory,
        offloads=self.offloads,
      ):
        lowered.compile()
