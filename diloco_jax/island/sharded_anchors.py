"""The fragments of an island whose devices encode and adopt their own shards.

The first host still follows each anchor in NumPy, from the same encoded bytes.
That copy verifies digests, and serves checkpoints and a recovering syncer.
"""

import collections
from collections.abc import Callable, Collection, Mapping, Sequence
import dataclasses
from typing import NamedTuple, cast
import weakref

import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import host_decoding
from diloco_jax.island import device_codec
from diloco_jax.island.anchors import Fragments
from diloco_jax.island.device_ops import MODES
from diloco_jax.island.device_ops import Boundary
from diloco_jax.island.device_ops import Device
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import KEEP
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.transport import base as transport


@dataclasses.dataclass(frozen=True, eq=False)
class _Held:
  """Arrays on the devices, which the other processes know by their ticket."""

  arrays: Device
  ticket: int


class _Staged(NamedTuple):
  version: m.Version
  mode: str
  theta: Host
  operand: _Held
  captured: _Held | None


class ShardedFragments(Fragments):
  """`Fragments` for the islands to which `device_codec.applies`."""

  def __init__(
    self,
    partition: A.Partition,
    codec: device_codec.DeviceCodec,
    peers: group.Peers = group.ALONE,
  ):
    super().__init__(
      partition,
      alpha=0.0,
      upload=codec.upload,
      download=codec.download,
      peers=peers,
    )
    self._codec = codec
    self._on_devices: set[int] = set()  # Fragments whose anchor they have.
    self._captures: dict[m.CaptureId, _Held] = {}
    self._waiting: dict[int, _Staged] = {}
    self._unused: collections.deque[int] = collections.deque()  # Tickets.

  def take_up(
    self, anchors: Sequence[Host], memory: Host | None = None
  ) -> None:
    del memory  # The residual on the devices starts at zero.
    super().take_up(anchors)

  def wrap(
    self, wrapped: Callable[[Boundary], Boundary], shapes: PyTree
  ) -> None:
    self._codec = cast(device_codec.DeviceCodec, wrapped(self._codec))

  def _held(self, arrays: Device, ticket: int) -> _Held:
    held = _Held(arrays, ticket)
    weakref.finalize(held, self._unused.append, ticket)
    return held

  def _order(self, what: str, **how: object) -> int:
    """Sends an order, and with it the tickets that are no longer needed."""
    unused = [self._unused.popleft() for _ in range(len(self._unused))]
    return self._peers.order(what, unused=unused, **how)

  def _given(self, fragment: int, values: Mapping[str, np.ndarray]) -> _Held:
    ticket = self._peers.give(values, self._codec.layouts[fragment], fragment)
    return self._held(self._codec.hold(fragment, values), ticket)

  def _apply(
    self,
    params: PyTree,
    fragment: int,
    mode: str,
    operand: _Held,
    captured: _Held | None = None,
  ) -> PyTree:
    self._order(
      group.ADOPT_ENCODED,
      fragment=fragment,
      mode=mode,
      operand=operand.ticket,
      captured=captured and captured.ticket,
    )
    self._on_devices.add(fragment)
    included = captured.arrays if captured else None
    return self._codec.adopt(params, fragment, mode, operand.arrays, included)

  def _send_anchor(self, params: PyTree, fragment: int) -> None:
    """Gives the devices an anchor that arrived before they were training."""
    if fragment not in self._on_devices:
      anchor = self._given(fragment, self._host_anchor(fragment))
      self._apply(params, fragment, device_codec.ANCHOR, anchor)

  def _host_anchor(self, fragment: int) -> Host:
    anchor = self.anchors[fragment]
    assert anchor is not None
    return {name: np.asarray(x) for name, x in anchor.items()}

  # At a step boundary.

  def capture(
    self, params: PyTree, fragment: int, capture: m.CaptureId
  ) -> PyTree:
    self._send_anchor(params, fragment)
    ticket = self._order(group.CAPTURE, fragment=fragment)
    arrays, params = self._codec.capture(params, fragment)
    self._captures[capture] = self._held(arrays, ticket)
    return params

  def adopt(
    self, params: PyTree, fragment: int, version: m.Version | None
  ) -> PyTree:
    if version == m.NO_VERSION:
      return params
    if version is None:
      anchor = self._given(fragment, self._host_anchor(fragment))
      return self._apply(params, fragment, OVERWRITE, anchor)
    with self._lock:
      staged = self._waiting.pop(fragment)
    assert staged.version == version, (staged.version, version)
    if params is None or staged.mode == KEEP:
      self._on_devices.discard(fragment)
    else:
      is_step = device_codec.wire_arrays(staged.operand.arrays)
      if is_step or staged.mode == REBASE:
        self._send_anchor(params, fragment)
      params = self._apply(
        params, fragment, staged.mode, staged.operand, staged.captured
      )
    self._set_anchor(fragment, staged.theta)
    return params

  def warm_up(self, params: PyTree, modes: Collection[str] = MODES) -> None:
    self._order(group.WARM_UP, modes=list(modes))
    self._codec.warm_up(params, modes)

  # On the worker.

  def start_delta(
    self, capture: m.CaptureId
  ) -> Callable[[], tuple[transport.Payload, bool]]:
    held = self._captures[capture]

    def finish() -> tuple[transport.Payload, bool]:
      arrays = tuple(
        self._peers.fetch(held.ticket, device_codec.wire_name(k), x)
        for k, x in enumerate(device_codec.wire_arrays(held.arrays))
      )
      buffers = A.to_buffers(A.Encoded(arrays, self.upload, (), ()))
      payload = transport.Payload(A.codec_name(self.upload), buffers)
      return payload, bool(held.arrays[device_codec.FINITE])

    return finish

  def start_stage(
    self,
    fragment: int,
    version: m.Version,
    digest: str,
    mode: str,
    capture: m.CaptureId | None,
    payload: transport.Payload,
  ) -> Callable[[], bool]:
    captured = None if capture is None else self._captures.get(capture)

    def finish() -> bool:
      found = self._unpacked(fragment, payload)
      if found is None or A.tree_digest(found[0]) != digest:
        return False
      theta, values = found
      operand = self._given(fragment, values)
      with self._lock:
        self._waiting[fragment] = _Staged(
          version, mode, theta, operand, captured
        )
      return True

    return finish

  def _unpacked(
    self, fragment: int, payload: transport.Payload
  ) -> tuple[Host, Host] | None:
    """Returns Θ and what the devices need of it, or None for a bad payload."""
    is_step = payload.kind == A.codec_name(self.download)
    has_anchor = self.anchors[fragment] is not None
    if not (is_step and has_anchor and A.quantizes(self.download)):
      theta = self._start_decoding(fragment, payload)()
      return None if theta is None else (theta, theta)
    specs = self.partition.specs(fragment)
    try:
      step = A.from_buffers(specs, self.download, payload.buffers)
      theta = host_decoding.stepped(self._host_anchor(fragment), step)
    except ValueError:
      return None
    # They are copied, because the transport takes its receive buffers back.
    return theta, {
      device_codec.wire_name(k): np.array(x) for k, x in enumerate(step.arrays)
    }

  def forget(self, capture: m.CaptureId) -> None:
    self._captures.pop(capture, None)
