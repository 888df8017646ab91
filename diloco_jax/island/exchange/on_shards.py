"""Lets each device encode and adopt its own shards, where `device_codec.applies`.

The devices keep the residual and a copy of each anchor, and encode at the capture. The
first host follows each anchor in NumPy, from the same encoded bytes, so both copies
stay equal. Its copy verifies digests, and serves checkpoints and a recovering syncer.
"""

import collections
from collections.abc import Callable, Collection, Mapping
from typing import cast
import weakref

import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import broadcasts
from diloco_jax.island.exchange import device_codec
from diloco_jax.island.exchange.broadcasts import Broadcast
from diloco_jax.island.exchange.device_ops import Boundary
from diloco_jax.island.exchange.device_ops import Device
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


class OnShards:
  """The `Strategy` of an island that compresses on several devices."""

  def __init__(
    self, codec: device_codec.DeviceCodec, peers: group.Peers
  ) -> None:
    self.upload, self.download = codec.upload, codec.download
    self._codec = codec
    self._peers = peers
    self._unused: collections.deque[int] = collections.deque()  # Tickets.

  def restore(self, fragment: Fragment, anchor: Host, saved: Host) -> None:
    fragment.anchor = anchor  # The residual on the devices starts at zero.

  def wrap(
    self, wrapped: Callable[[Boundary], Boundary], shapes: PyTree
  ) -> None:
    self._codec = cast(device_codec.DeviceCodec, wrapped(self._codec))

  def warm_up(
    self, params: PyTree, modes: Collection[str], has_time: Callable[[], bool]
  ) -> None:
    self._order(group.WARM_UP, modes=list(modes))
    self._codec.warm_up(params, modes)

  def release(self, held: Held) -> None:
    """The next order names each ticket whose arrays nobody holds any more."""

  def _held(self, arrays: Device, ticket: int) -> Held:
    held = Held(arrays, ticket)
    weakref.finalize(held, self._unused.append, ticket)
    return held

  def _order(self, what: str, **how: object) -> int:
    """Sends an order, and with it the tickets that are no longer needed."""
    unused = [self._unused.popleft() for _ in range(len(self._unused))]
    return self._peers.order(what, unused=unused, **how)

  def _given(self, fragment: int, values: Mapping[str, np.ndarray]) -> Held:
    ticket = self._peers.give(values, self._codec.layouts[fragment], fragment)
    return self._held(self._codec.hold(fragment, values), ticket)

  def _apply(
    self,
    params: PyTree,
    fragment: Fragment,
    mode: str,
    operand: Held,
    captured: Held | None = None,
  ) -> PyTree:
    self._order(
      group.ADOPT_ENCODED,
      fragment=fragment.number,
      mode=mode,
      operand=operand.ticket,
      captured=captured and captured.ticket,
    )
    fragment.is_on_devices = True
    included = captured.arrays if captured else None
    return self._codec.adopt(
      params, fragment.number, mode, operand.arrays, included
    )

  def _send_anchor(self, params: PyTree, fragment: Fragment) -> None:
    """Gives the devices an anchor that arrived before they were training."""
    if not fragment.is_on_devices:
      anchor = self._given(fragment.number, fragment.host_anchor())
      self._apply(params, fragment, device_codec.ANCHOR, anchor)

  def capture(
    self, params: PyTree, fragment: Fragment
  ) -> tuple[PyTree, Capture]:
    self._send_anchor(params, fragment)
    ticket = self._order(group.CAPTURE, fragment=fragment.number)
    arrays, params = self._codec.capture(params, fragment.number)
    return params, Capture(fragment.number, self._held(arrays, ticket))

  def encode(self, fragment: Fragment, capture: Capture) -> Sending:
    held = capture.local
    assert held is not None

    def finish() -> tuple[transport.Payload, bool]:
      arrays = tuple(
        self._peers.fetch(held.ticket, device_codec.wire_name(k), x)
        for k, x in enumerate(device_codec.wire_arrays(held.arrays))
      )
      buffers = A.to_buffers(A.Encoded(arrays, self.upload, (), ()))
      payload = transport.Payload(A.codec_name(self.upload), buffers)
      return payload, bool(held.arrays[device_codec.FINITE])

    return finish

  def stage(
    self, fragment: Fragment, broadcast: Broadcast, included: Capture | None
  ) -> Callable[[], Staged | None]:
    captured = included.local if included else None

    def finish() -> Staged | None:
      if (found := self._unpacked(fragment, broadcast)) is None:
        return None
      operand = self._given(fragment.number, found[1])
      return Staged(
        broadcast.version, broadcast.mode, found[0], operand, included=captured
      )

    return finish

  def _unpacked(
    self, fragment: Fragment, broadcast: Broadcast
  ) -> tuple[Host, Host] | None:
    """Returns the verified value and what the devices need of it, or None."""
    is_difference = broadcast.payload.kind == A.codec_name(self.download)
    if not (is_difference and fragment.anchor and A.quantizes(self.download)):
      value = broadcasts.start_decoding(broadcast)()
      return None if value is None else (value, value)
    try:
      encoded = A.from_buffers(
        broadcast.specs, self.download, broadcast.payload.buffers
      )
    except ValueError:
      return None
    if (value := broadcasts.caught_up(broadcast)) is None:
      return None
    # They are copied, because the transport takes its receive buffers back.
    return value, {
      device_codec.wire_name(k): np.array(x)
      for k, x in enumerate(encoded.arrays)
    }

  def adopt(self, params: PyTree, fragment: Fragment, staged: Staged) -> PyTree:
    if params is None:
      fragment.is_on_devices = False
      return None
    if device_codec.wire_arrays(staged.operand.arrays) or staged.mode == REBASE:
      self._send_anchor(params, fragment)
    return self._apply(
      params, fragment, staged.mode, staged.operand, staged.included
    )

  def revert(
    self, params: PyTree, fragment: Fragment, is_training: bool
  ) -> PyTree:
    anchor = self._given(fragment.number, fragment.host_anchor())
    return self._apply(params, fragment, OVERWRITE, anchor)
