"""What an island knows of each fragment and each capture. `owner` has their life."""

import dataclasses
from typing import NamedTuple

from diloco_jax.island.exchange.devices import Held
from diloco_jax.island.exchange.moving import on_host
from diloco_jax.island.exchange.programs import Group
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m

# A global value by name. It is the devices' own where the host can read that.
Anchor = Host | Group
Holdings = dict[str, Held]  # By the kinds of `programs`.


class Capture(NamedTuple):
  """A fragment's number, and the results of encoding it at a step boundary."""

  fragment: int
  held: Holdings


class Staged(NamedTuple):
  """A verified version that is ready to be adopted.

  Attributes:
    version: Its number.
    mode: How it is adopted.
    value: Its value, which becomes the anchor.
    held: The value or its broadcast on the devices, unless the island is joining.
    included: The capture that it includes, if any.
  """

  version: m.Version
  mode: str
  value: Anchor
  held: Holdings
  included: Capture | None


@dataclasses.dataclass
class Fragment:
  """One fragment of the model.

  Attributes:
    number: Its place in the partition.
    anchor: The global value that was adopted last.
    version: The anchor's version, unless it comes from a checkpoint.
    held: The anchor and the states on the devices. What is missing is made when needed.
    restored: The states from a checkpoint, until the devices have them.
    staged: The version that is to replace the anchor.
    newest: Its last capture.
    is_unsure: Whether a merge that the island has not seen may hold its residual.
    repeated: In data parallelism, the anchor of the steps that are being repeated.
  """

  number: int
  anchor: Anchor | None = None
  version: m.Version | None = None
  held: Holdings = dataclasses.field(default_factory=dict)
  restored: dict[str, Host] = dataclasses.field(default_factory=dict)
  staged: Staged | None = None
  newest: m.CaptureId | None = None
  is_unsure: bool = False
  repeated: Anchor | Held | None = None

  def host_anchor(self) -> Host:
    assert self.anchor is not None
    return on_host(self.anchor)

  def drop(self, *kinds: str) -> None:
    for kind in kinds:
      self.held.pop(kind, None)
      self.restored.pop(kind, None)
