"""Names the states of an island's rule and codec in a checkpoint."""

from collections.abc import Iterator, Mapping
import functools

import jax

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.devices import Devices
from diloco_jax.island.exchange.records import Fragment
from diloco_jax.island.multihost.group import Host
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import arrays
from diloco_jax.telemetry import logs


class SavedStates:
  """Converts the states of all fragments of one island."""

  def __init__(
    self, partition: A.Partition, design: programs.Design, island: int
  ) -> None:
    self._partition, self._design, self._island = partition, design, island
    self._arithmetic = design.arithmetic
    self._shapes = functools.cache(self._find_shapes)

  def _prefix(self, fragment: int, kind: str) -> str:
    if kind == programs.CODEC:
      return f'{fragment}/state'
    is_users = self._arithmetic.own_rule is not None
    return f'rule/{fragment}/state' if is_users else f'{fragment}/residual'

  def _find_shapes(self, fragment: int) -> dict[str, programs.Shapes]:
    """Returns the arrays of each kind of state in order, by their stored names."""
    specs = dict(self._partition.specs(fragment))
    found = programs.states(
      self._design.of(fragment, self._island).arithmetic, specs
    )
    return {
      kind: {
        self._prefix(fragment, kind) + path.removeprefix(programs.STATE): x
        for path, x in shapes.items()
      }
      for kind, shapes in found.items()
    }

  def of(self, own: Fragment, devices: Devices) -> Iterator[tuple[str, PyTree]]:
    """Yields a fragment's states. Arrays that other hosts share are fetched when read."""
    for kind in programs.RULE, programs.CODEC:
      if restored := own.restored.get(kind):
        yield from zip(
          self._shapes(own.number)[kind], restored.values(), strict=True
        )
      elif held := own.held.get(kind):
        names = self._shapes(own.number)[kind]
        for name, (key, x) in zip(names, held.arrays.items(), strict=True):
          fetch = functools.partial(devices.fetch, held, key)
          yield (
            name,
            x if devices.is_alone else arrays.Lazy(x.shape, x.dtype, fetch),
          )

  def restored(
    self, fragment: int, saved: Mapping[str, PyTree]
  ) -> dict[str, Host]:
    """Returns the groups of the states that a checkpoint has in today's form."""
    found = {}
    for kind, shapes in self._shapes(fragment).items():
      prefix = f'{self._prefix(fragment, kind)}/'
      own = {k: x for k, x in saved.items() if f'{k}/'.startswith(prefix)}
      forms = jax.tree.map(lambda x: (x.shape, x.dtype), (own, shapes))
      if own and forms[0] == forms[1]:
        found[kind] = programs.group(kind, (own[x] for x in shapes))
      elif own and (shapes or self._arithmetic.own_rule):
        owner = 'codec' if kind == programs.CODEC else 'island rule'
        logs.tell(
          logs.WARNING,
          f"the {owner}'s state of fragment {fragment} has another form than in"
          ' the checkpoint, so it starts again',
        )
    return found
