"""What an island knows of each fragment and each capture. `owner` has their life."""

from collections.abc import Callable
import dataclasses
import threading
from typing import NamedTuple

from diloco_jax import algorithm as A
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.island.exchange.codec_memory import Memory
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.island.exchange.device_ops import on_host
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.transport import base as transport

# It is in NumPy, or with `mesh.offload` in pinned memory that the devices can read.
Anchor = Host | Device
# It waits for an encoding, and returns the payload and whether it is finite.
Sending = Callable[[], tuple[transport.Payload, bool]]


@dataclasses.dataclass(frozen=True, eq=False)
class Held:
  """Arrays on the devices, which the island's other hosts know by their ticket."""

  arrays: Device
  ticket: int


class RuleState:
  """A rule's state, which is made or fetched when any thread first needs it."""

  def __init__(self, source: Callable[[], Host]) -> None:
    self._source: Callable[[], Host] | None = source
    self._arrays: Host = {}
    self._lock = threading.Lock()

  def get(self) -> Host:
    with self._lock:
      if self._source is not None:
        self._arrays = self._source()
        self._source = None
      return self._arrays


@dataclasses.dataclass
class Capture:
  """A fragment as it was at a step boundary, and what was sent of it.

  Attributes:
    fragment: The fragment's number.
    local: Its values on the devices, for as long as they are needed. `OnShards`
      keeps the encoded pseudo-gradient here, and needs none of the fields below.
    anchor: The anchor at that boundary, until the capture is encoded.
    rule_state: Likewise, the state of an island rule.
    sent: The encoded message.
    delta: The exact pseudo-gradient, if error feedback or a rule needs it.
    memory: What the codec is to remember if this capture is merged.
  """

  fragment: int
  local: Held | None
  anchor: Anchor | None = None
  rule_state: RuleState | None = None
  sent: A.Encoded | None = None
  delta: Host | None = None
  memory: Memory | None = None

  def take(self) -> tuple[Anchor, Held]:
    """Returns the anchor and the values, which the record then no longer holds."""
    anchor, local = self.anchor, self.local
    assert anchor is not None and local is not None
    self.anchor = self.local = None
    return anchor, local


class Staged(NamedTuple):
  """A verified version that is ready to be adopted.

  Attributes:
    version: Its number.
    mode: How it is adopted.
    value: Its value, which becomes the anchor.
    operand: What the devices need, such as the value or the shift of a rebase.
    memory: The codec's next memory, if that changes.
    included: On the shards, the capture that this version includes.
    rule_state: The state that it was prepared with, or None if it needs a new one.
    merge: The argument of the rule's `receive`, or None if that is not applied.
  """

  version: m.Version
  mode: str
  value: Anchor
  operand: Held
  memory: Memory | None = None
  included: Held | None = None
  rule_state: RuleState | None = None
  merge: Merged | None = None


@dataclasses.dataclass
class Fragment:
  """One fragment of the model.

  Attributes:
    number: Its place in the partition.
    anchor: The global value that was adopted last.
    version: The anchor's version, unless it comes from a checkpoint.
    staged: The version that is to replace it.
    newest: Its last capture.
    memory: The residual of error feedback, and the state of a user's codec.
    is_unsure: Whether a merge that the island has not seen may hold that residual.
    rule_state: The state of an island rule.
    is_on_devices: On the shards, whether the devices have a copy of the anchor.
    repeated: In data parallelism, the anchor of the steps that are being repeated.
  """

  number: int
  anchor: Anchor | None = None
  version: m.Version | None = None
  staged: Staged | None = None
  newest: m.CaptureId | None = None
  memory: Memory | None = None
  is_unsure: bool = False
  rule_state: RuleState | None = None
  is_on_devices: bool = False
  repeated: Anchor | None = None

  def host_anchor(self) -> Host:
    assert self.anchor is not None
    return on_host(self.anchor)
