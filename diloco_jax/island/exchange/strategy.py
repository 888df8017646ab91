"""The interface of the three ways to send and adopt a fragment.

They are `plain`, `on_shards` and `by_rule`. An island has one for its whole life. It
computes, and orders the island's other hosts to do the same, on the records that
`owner.Exchange` passes to it.
"""

from collections.abc import Callable, Collection
from typing import Protocol

from diloco_jax import algorithm as A
from diloco_jax.island.exchange.broadcasts import Broadcast
from diloco_jax.island.exchange.device_ops import Boundary
from diloco_jax.island.exchange.records import Capture
from diloco_jax.island.exchange.records import Fragment
from diloco_jax.island.exchange.records import Held
from diloco_jax.island.exchange.records import Sending
from diloco_jax.island.exchange.records import Staged
from diloco_jax.island.multihost.group import Host
from diloco_jax.pytrees import PyTree


class Strategy(Protocol):
  """Does the arithmetic of an exchange."""

  upload: str | A.Codec
  download: str | A.Codec

  def restore(self, fragment: Fragment, anchor: Host, saved: Host) -> None:
    """Fills a record from a checkpoint's anchor and its other saved arrays."""

  def wrap(
    self, wrapped: Callable[[Boundary], Boundary], shapes: PyTree
  ) -> None:
    """Lets `wrapped` convert the parameters of a user's loop to `shapes`."""

  def warm_up(
    self, params: PyTree, modes: Collection[str], has_time: Callable[[], bool]
  ) -> None:
    """Compiles the programs of boundaries, and of codecs while `has_time()`."""

  def capture(
    self, params: PyTree, fragment: Fragment
  ) -> tuple[PyTree, Capture]:
    """Returns the parameters to train on with, and the fragment as it is now."""

  def encode(self, fragment: Fragment, capture: Capture) -> Sending:
    """Dispatches the encoding of a capture's message."""

  def stage(
    self, fragment: Fragment, broadcast: Broadcast, included: Capture | None
  ) -> Callable[[], Staged | None]:
    """Dispatches the decoding. The result returns None for a bad broadcast."""

  def adopt(self, params: PyTree, fragment: Fragment, staged: Staged) -> PyTree:
    """Applies a version to the parameters. With None, it is only the new anchor."""

  def revert(
    self, params: PyTree, fragment: Fragment, is_training: bool
  ) -> PyTree:
    """Overwrites the fragment's parameters with its anchor.

    A codec's memory on the host and a rule's state are reset too.
    """

  def release(self, held: Held) -> None:
    """Lets the other hosts free arrays that will not be used."""
