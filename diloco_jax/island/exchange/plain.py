"""Sends the pseudo-gradient, and adopts by overwriting, blending or rebasing.

The anchors and the codec's memory are on the island's first host. A capture keeps the
arrays that are on the devices, and training continues with a copy, so that the
pseudo-gradient is computed off the step's path. The memory advances only with a
version that includes its capture, or that may have included it while the island was
away (`Fragment.is_unsure`).
"""

from collections.abc import Callable, Collection, Mapping
from concurrent import futures
import dataclasses

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.host import inherited
from diloco_jax.host import placing
from diloco_jax.island.exchange import broadcasts
from diloco_jax.island.exchange import codec_memory
from diloco_jax.island.exchange import codec_programs
from diloco_jax.island.exchange.broadcasts import Broadcast
from diloco_jax.island.exchange.codec_memory import Memory
from diloco_jax.island.exchange.device_ops import Boundary
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.island.exchange.device_ops import on_host
from diloco_jax.island.exchange.records import Anchor
from diloco_jax.island.exchange.records import Capture
from diloco_jax.island.exchange.records import Fragment
from diloco_jax.island.exchange.records import Held
from diloco_jax.island.exchange.records import Sending
from diloco_jax.island.exchange.records import Staged
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.transport import base as transport


def _is_whole(values: Mapping[str, PyTree]) -> bool:
  """Whether every device has all of it, so that none needs to ask another.

  Programs in which devices talk may not be started by two threads: each device
  could wait for the others in another one.
  """
  return all(
    hasattr(x, 'sharding') and x.sharding.is_fully_replicated
    for x in values.values()
  )


@dataclasses.dataclass
class Plain:
  """The `Strategy` of most islands, and of evaluators.

  Attributes:
    error_feedback: Whether a message includes what the codec has lost before.
    error_decay: Multiplies that residual before each message.
    may_use_devices: Whether a quantizing codec may run where the capture is.
  """

  partition: A.Partition
  boundary: Boundary
  upload: str | A.Codec
  download: str | A.Codec
  peers: group.Peers = group.ALONE
  error_feedback: bool = False
  error_decay: float = 1.0
  may_use_devices: bool = True
  _shapes: PyTree = None

  def restore(self, fragment: Fragment, anchor: Host, saved: Host) -> None:
    own = {
      k: x for k, x in saved.items() if k.startswith(f'{fragment.number}/')
    }
    fragment.anchor = self.as_anchor(fragment.number, anchor)
    fragment.memory = codec_memory.restored(own).get(fragment.number)
    fragment.is_unsure = fragment.memory is not None

  def as_anchor(self, fragment: int, value: Host) -> Anchor:
    if self.boundary.offloads and self.peers.is_alone:
      return self.boundary.hold(fragment, value)
    return value

  def wrap(
    self, wrapped: Callable[[Boundary], Boundary], shapes: PyTree
  ) -> None:
    self.boundary, self._shapes = wrapped(self.boundary), shapes

  def warm_up(
    self, params: PyTree, modes: Collection[str], has_time: Callable[[], bool]
  ) -> None:
    self.peers.order(group.WARM_UP, modes=list(modes))
    self.boundary.warm_up(params, modes)
    if A.quantizes(self.upload) or A.quantizes(self.download):
      like = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding),
        params if self._shapes is None else self._shapes,
      )
      # The caller's JAX contexts, even `set_mesh(None)`, would become part of the
      # cache key, and the driver's threads would compile everything again.
      with futures.ThreadPoolExecutor(1) as thread:
        for p in range(len(self.partition.sizes)):
          if has_time():
            shapes = self.partition.take(like, p)
            thread.submit(
              inherited.bound(self._compile_codecs), p, shapes
            ).result()

  def _compile_codecs(
    self, fragment: int, like: Mapping[str, jax.ShapeDtypeStruct]
  ) -> None:
    specs = self.partition.specs(fragment)
    with placing.on_host():  # As on the threads that use the codecs.
      for codec in filter(A.quantizes, {self.upload, self.download}):
        codec_programs.compile_decode(specs, codec)
      if self._encodes_on_device(like):
        codec_programs.compile_encode_difference(
          like, self.upload, self.error_feedback
        )
      elif A.quantizes(self.upload):
        codec_programs.compile_encode(specs, self.upload)

  def _encodes_on_device(self, local: Mapping[str, PyTree]) -> bool:
    return (
      self.may_use_devices
      and A.quantizes(self.upload)
      and self.peers.is_alone
      and _is_whole(local)
    )

  # Sending.

  def capture(
    self, params: PyTree, fragment: Fragment
  ) -> tuple[PyTree, Capture]:
    ticket = self.peers.order(group.CAPTURE, fragment=fragment.number)
    local, params = self.boundary.capture(params, fragment.number)
    return params, Capture(
      fragment.number, Held(local, ticket), fragment.anchor
    )

  def encode(self, fragment: Fragment, capture: Capture) -> Sending:
    anchor, held = capture.take()
    local, ticket = held.arrays, held.ticket
    memory = fragment.memory or codec_memory.EMPTY
    lost = memory.decayed(self.error_decay)
    if self._encodes_on_device(local):
      # Where the capture is, so that few bits and not many leave the device.
      encoded, state, finite, kept = codec_programs.encode_difference(
        self.boundary.place(fragment.number, anchor),
        local,
        lost,
        codec=self.upload,
        keeps_delta=self.error_feedback,
        state=memory.state,
      )
      return lambda: (
        self._payload(capture, encoded, state, kept, lost),
        bool(finite),
      )

    def finish() -> tuple[transport.Payload, bool]:
      base = on_host(anchor)
      delta = {
        name: base[name] - np.asarray(x, dtype=np.float32)
        for name, x in self.peers.take(ticket, local).items()
      }
      healthy = all(bool(np.isfinite(x).all()) for x in delta.values())
      total = delta | {name: delta[name] + x for name, x in lost.items()}
      encoded, state = codec_programs.encode(total, self.upload, memory.state)
      return self._payload(capture, encoded, state, delta, lost), healthy

    return finish

  def _payload(
    self,
    capture: Capture,
    encoded: A.Encoded,
    state: Device,
    delta: Anchor,
    lost: Host,
  ) -> transport.Payload:
    # Δ_c is what the syncer will decode, not what was meant.
    sent = capture.sent = jax.tree.map(np.asarray, encoded)
    if self.error_feedback:
      whole, decoded = on_host(delta), on_host(codec_programs.decode(sent))
      residual = {
        name: x + lost.get(name, 0) - decoded[name] for name, x in whole.items()
      }
      capture.memory, capture.delta = Memory(residual, on_host(state)), whole
    elif state:
      capture.memory = Memory({}, on_host(state))
    return transport.Payload(A.codec_name(self.upload), A.to_buffers(sent))

  # Receiving.

  def stage(
    self, fragment: Fragment, broadcast: Broadcast, included: Capture | None
  ) -> Callable[[], Staged | None]:
    decoded = broadcasts.start_decoding(broadcast)
    merged = self.start_merged_part(broadcast, included)

    def finish() -> Staged | None:
      value = decoded()
      return (
        None
        if value is None
        else self.staged(fragment, broadcast, included, value, merged)
      )

    return finish

  def start_merged_part(
    self, broadcast: Broadcast, included: Capture | None
  ) -> Anchor | None:
    """Returns the part of the island's own steps that a rebase must not keep."""
    if broadcast.mode != REBASE or included is None or included.sent is None:
      return None
    # The residual keeps what was not sent, so the parameters must not.
    return (
      included.delta
      if self.error_feedback
      else codec_programs.decode(included.sent)
    )

  def staged(
    self,
    fragment: Fragment,
    broadcast: Broadcast,
    included: Capture | None,
    value: Host,
    merged: Anchor | None,
  ) -> Staged:
    """Moves what the adoption of a verified value needs to the devices."""
    operand = anchor = self.as_anchor(fragment.number, value)
    if broadcast.mode == REBASE:
      operand = A.rebase_shift(
        value, fragment.host_anchor(), on_host(merged) if merged else None
      )
    memory = memory_after(fragment, broadcast.mode, included, value)
    return Staged(
      broadcast.version,
      broadcast.mode,
      anchor,
      self._spread(fragment.number, operand),
      memory,
    )

  def _spread(self, fragment: int, values: Anchor) -> Held:
    ticket = self.peers.give(
      values, self.boundary.shardings[fragment], fragment
    )
    return Held(self.boundary.hold(fragment, values), ticket)

  def _apply(
    self, params: PyTree, fragment: int, mode: str, operand: Held
  ) -> PyTree:
    self.peers.order(
      group.ADOPT, fragment=fragment, mode=mode, operand=operand.ticket
    )
    return self.boundary.adopt(params, fragment, mode, operand.arrays)

  def adopt(self, params: PyTree, fragment: Fragment, staged: Staged) -> PyTree:
    if params is None:
      self.release(staged.operand)
      return None
    return self._apply(params, fragment.number, staged.mode, staged.operand)

  def revert(
    self, params: PyTree, fragment: Fragment, is_training: bool
  ) -> PyTree:
    assert fragment.anchor is not None
    if not fragment.is_unsure:
      fragment.memory = None  # The memory stems from the discarded steps.
    return self._apply(
      params,
      fragment.number,
      OVERWRITE,
      self._spread(fragment.number, fragment.anchor),
    )

  def repeat_merge(self, params: PyTree, fragment: Fragment) -> PyTree:
    """Rounds the parameters as the merge of a data-parallel run has done."""
    if fragment.repeated is None:
      return params
    params, capture = self.capture(params, fragment)
    _, local = capture.take()
    base = on_host(fragment.repeated)
    fragment.repeated = {
      name: np.asarray(base[name] - (base[name] - np.asarray(x, np.float32)))
      for name, x in self.peers.take(local.ticket, local.arrays).items()
    }
    return self._apply(
      params,
      fragment.number,
      OVERWRITE,
      self._spread(fragment.number, fragment.repeated),
    )

  def release(self, held: Held) -> None:
    self.peers.drop(held.ticket)


def memory_after(
  fragment: Fragment, mode: str, included: Capture | None, value: Anchor
) -> Memory | None:
  """Returns the codec memory that goes with a version, if that changes."""
  if included is not None and included.memory is not None:
    return included.memory
  memory = fragment.memory
  if memory is None or mode != OVERWRITE or not fragment.is_unsure:
    return None
  return memory.unsent(fragment.host_anchor(), on_host(value))
