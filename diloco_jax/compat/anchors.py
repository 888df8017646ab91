"""The released names of the exchange, which is in `exchange`."""

import dataclasses
from typing import Any, NamedTuple

from diloco_jax import algorithm as A
from diloco_jax.island.exchange.codec_memory import Memory
from diloco_jax.island.exchange.device_ops import Boundary
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.exchange.plain import Plain
from diloco_jax.island.exchange.records import Anchor
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree


@dataclasses.dataclass
class Staged:
  """A version that is ready to be put in place."""

  version: m.Version
  mode: str
  loses: Host | None  # The residual of `memory`.
  theta: Anchor
  operand: Device  # Θ, or for rebase the shift Θ - anchor + Δ_c
  ticket: int  # of the same at the other processes of the island
  memory: Memory | None = None  # Replaces the fragment's codec memory.
  prepared: PyTree = None  # What an island rule needs at the adoption.


class Captured(NamedTuple):
  """A fragment as it was at a step boundary."""

  fragment: int
  anchor: Anchor
  local: Device
  ticket: int  # likewise


class Fragments(Exchange):
  """An `Exchange` with the strategy `Plain`."""

  def __init__(
    self,
    partition: A.Partition,
    *,
    alpha: float,
    upload: str | A.Codec,
    download: str | A.Codec,
    error_feedback: bool = False,
    shardings: Any = None,
    offload: bool = False,
    peers: group.Peers = group.ALONE,
    error_decay: float = 1.0,
  ):
    boundary = Boundary(partition, alpha, shardings, offload)
    plain = Plain(
      partition, boundary, upload, download, peers, error_feedback, error_decay
    )
    super().__init__(partition, plain)

  @property
  def pending(self) -> dict[m.CaptureId, tuple[Memory, Host]]:
    """For each unresolved capture, the memory if it is merged, and its whole Δ."""
    return {
      key: (x.memory, x.delta or {})
      for key, x in self.captures.items()
      if x.memory is not None
    }
