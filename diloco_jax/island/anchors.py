"""What an island keeps of each fragment, and how it moves to the device.

Anchors are in host memory: NumPy arrays or, where the exchange is offloaded,
arrays in the pinned memory that devices read by themselves. A capture keeps the
arrays that are on the device, and the island goes on with a copy; its
pseudo-gradient is computed off the step's path. Of an unresolved capture only
what was sent is kept.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent import futures
import dataclasses
import threading
from typing import Any, NamedTuple

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import host_decoding
from diloco_jax.island import codec_memory
from diloco_jax.island import codec_programs
from diloco_jax.island.codec_memory import Memory
from diloco_jax.island.device_ops import MODES
from diloco_jax.island.device_ops import Boundary
from diloco_jax.island.device_ops import Device
from diloco_jax.island.device_ops import on_host
from diloco_jax.island.initial_parameters import InitialParameters
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import KEEP
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.runtime import placing
from diloco_jax.transport import base as transport

Anchor = Host | Device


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


def _is_whole(values: Device) -> bool:
  """Whether every device has all of it, so that none needs to ask another.

  Programs in which devices talk may not be started by two threads: each device
  could wait for the others in another one.
  """
  return all(
    hasattr(x, 'sharding') and x.sharding.is_fully_replicated
    for x in values.values()
  )


class Fragments:
  """The arrays behind an island's machine.

  Thread-safety: `capture` and `adopt` run on the training thread; `delta` and
  `stage` on the driver's workers. The machine orders them: an anchor is
  replaced only by an adoption, and a version prepared against another anchor
  is prepared again.
  """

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
    """Holds nothing yet.

    Args:
      partition: of the parameters.
      alpha: of a blend, the share of the local value that stays.
      upload: codec of contributions.
      download: codec of broadcasts.
      error_feedback: add what the codec has lost to the next contribution.
      shardings: of the parameters.
      offload: keep anchors and staged values in the host's pinned memory.
      peers: the other processes of the island.
      error_decay: Multiplies the residual before each contribution.
    """
    self.partition = partition
    self.upload = upload
    self.download = download
    # This stands in for missing anchors, until all of them have arrived.
    self.initial: InitialParameters | None = None
    self._feeds_back = error_feedback
    self._decay = error_decay
    self._is_rejoining = False
    self.is_training = False  # Whether the island has joined.
    self.memories: dict[int, Memory] = {}
    # The fragments whose residual may have been merged without their knowledge.
    self._unsure: set[int] = set()
    # For each unresolved capture: the memory if it is merged, and its whole Δ.
    self.pending: dict[m.CaptureId, tuple[Memory, Host]] = {}
    self._newest: dict[int, m.CaptureId] = {}  # The last capture of a fragment.
    count = len(partition.sizes)
    self.anchors: list[Anchor | None] = [None] * count
    self._boundary = Boundary(partition, alpha, shardings, offload)
    self._peers = peers
    self._shapes: PyTree = None
    self._lock = threading.Lock()  # of `_staged`
    self._staged: dict[int, Staged] = {}
    self._captured: dict[m.CaptureId, Captured] = {}
    self._sent: dict[m.CaptureId, A.Encoded] = {}
    self._repeated: Anchor | None = (
      None  # The anchor of steps that are repeated.
    )

  def saved_memory(self) -> Host:
    """Returns what a checkpoint holds besides the anchors."""
    return codec_memory.flattened(self.memories)

  def take_up(
    self, anchors: Sequence[Host], memory: Host | None = None
  ) -> None:
    """Go on with the anchors and the codec memory of a checkpoint."""
    self.anchors = [self._kept(p, anchor) for p, anchor in enumerate(anchors)]
    self.memories = codec_memory.restored(memory or {})
    self._unsure, self._is_rejoining = set(self.memories), True

  def wrap(
    self, wrapped: Callable[[Boundary], Boundary], shapes: PyTree
  ) -> None:
    """Lets `wrapped` convert the parameters that it is given to `shapes`."""
    self._boundary, self._shapes = wrapped(self._boundary), shapes

  def _kept(self, fragment: int, value: Host) -> Anchor:
    """As an anchor is kept; of several processes the first has it whole."""
    if self._boundary.offloads and self._peers.is_alone:
      return self._boundary.hold(fragment, value)
    return value

  # At a step boundary.

  def capture(self, params: Any, fragment: int, capture: m.CaptureId) -> Any:
    """Keep a fragment as it is; returns the parameters to go on with."""
    anchor = self.anchors[fragment]
    assert anchor is not None
    ticket = self._peers.order(group.CAPTURE, fragment=fragment)
    local, params = self._boundary.capture(params, fragment)
    self._newest[fragment] = capture
    self._repeated = None
    self._unsure.discard(fragment)
    self._captured[capture] = Captured(fragment, anchor, local, ticket)
    return params

  def adopt(self, params: Any, fragment: int, version: m.Version | None) -> Any:
    """Put a staged version in place; returns the parameters.

    Without a version the anchor is put back, over what was made since.
    """
    if version == m.NO_VERSION:
      return self._repeat_merge(params, fragment)
    if version is None:
      anchor = self.anchors[fragment]
      assert anchor is not None
      if fragment not in self._unsure:  # It stems from rejected steps.
        self.memories.pop(fragment, None)
      return self._put_in_place(
        params, fragment, OVERWRITE, *self._spread(fragment, anchor)
      )
    with self._lock:
      staged = self._staged.pop(fragment)
    assert staged.version == version, (staged.version, version)
    if staged.mode == KEEP and not self.is_training:
      self._repeated = self._repeated or self.anchors[fragment]
    if params is None or staged.mode == KEEP:
      self._peers.drop(staged.ticket)
    else:
      params = self._put_in_place(
        params, fragment, staged.mode, staged.operand, staged.ticket
      )
    self._set_anchor(fragment, staged.theta)
    self._is_rejoining |= version.merges > 0
    if staged.memory is not None:
      self.memories[fragment] = staged.memory
    elif (
      staged.mode == OVERWRITE and self._newest.get(fragment) in self.pending
    ):
      self._unsure.add(fragment)  # A later version may include that capture.
    return params

  def _repeat_merge(self, params: PyTree, fragment: int) -> PyTree:
    """Rounds the parameters as the merge of a data-parallel run has done."""
    if self._repeated is None:
      return params
    ticket = self._peers.order(group.CAPTURE, fragment=fragment)
    local, params = self._boundary.capture(params, fragment)
    base = on_host(self._repeated)
    self._repeated = {
      name: np.asarray(base[name] - (base[name] - np.asarray(x, np.float32)))
      for name, x in self._peers.take(ticket, local).items()
    }
    operand = self._spread(fragment, self._repeated)
    return self._put_in_place(params, fragment, OVERWRITE, *operand)

  def _set_anchor(self, fragment: int, value: Anchor) -> None:
    self.anchors[fragment] = value
    if self.initial and all(x is not None for x in self.anchors):
      self.initial = None

  def _put_in_place(
    self, params: Any, fragment: int, mode: str, operand: Device, ticket: int
  ) -> Any:
    self._peers.order(group.ADOPT, fragment=fragment, mode=mode, operand=ticket)
    return self._boundary.adopt(params, fragment, mode, operand)

  def _spread(
    self, fragment: int, values: Mapping[str, Any]
  ) -> tuple[Device, int]:
    """A value of the host where the devices of every process adopt it."""
    shardings = self._boundary.shardings[fragment]
    ticket = self._peers.give(values, shardings, fragment)
    return self._boundary.hold(fragment, values), ticket

  def assembled(self, params_like: Any) -> Any:
    """All anchors in the structure of the parameters, on the host."""
    anchors = [on_host(x) for x in self.anchors if x is not None]
    assert len(anchors) == len(self.anchors)
    return self.partition.assemble(params_like, anchors)

  def warm_up(self, params: Any, modes: Collection[str] = MODES) -> None:
    """Compiles what boundaries run if they adopt in one of `modes`.

    A rejoining island leaves codecs to their first use. They run on the driver's
    threads, so it can train meanwhile.
    """
    self._peers.order(group.WARM_UP, modes=list(modes))
    self._boundary.warm_up(params, modes)
    if A.quantizes(self.upload) or A.quantizes(self.download):
      like = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding),
        params if self._shapes is None else self._shapes,
      )
      # The caller's JAX contexts, even `set_mesh(None)`, would become part of the
      # cache key, and the driver's threads would compile everything again.
      with futures.ThreadPoolExecutor(1) as thread:
        for p in range(len(self.partition.sizes)):
          if not self._is_rejoining:  # Fragments may be arriving meanwhile.
            shapes = self.partition.take(like, p)
            thread.submit(self._compile_codecs, p, shapes).result()

  def _compile_codecs(
    self, fragment: int, like: Mapping[str, jax.ShapeDtypeStruct]
  ) -> None:
    specs = self.partition.specs(fragment)
    with placing.on_host():  # As on the threads that use the codecs.
      for codec in filter(A.quantizes, {self.upload, self.download}):
        codec_programs.compile_decode(specs, codec)
      if self._encodes_on_device(like):
        codec_programs.compile_encode_difference(
          like, self.upload, self._feeds_back
        )
      elif A.quantizes(self.upload):
        codec_programs.compile_encode(specs, self.upload)

  def _encodes_on_device(self, local: Device) -> bool:
    return (
      A.quantizes(self.upload) and self._peers.is_alone and _is_whole(local)
    )

  # On the worker.

  def delta(self, capture: m.CaptureId) -> tuple[transport.Payload, bool]:
    """Δ = anchor - capture, encoded; and whether it is finite."""
    return self.start_delta(capture)()

  def start_delta(
    self, capture: m.CaptureId
  ) -> Callable[[], tuple[transport.Payload, bool]]:
    """Dispatches the device's part of `delta`; the result does the rest."""
    fragment, anchor, local, ticket = self._captured.pop(capture)
    memory = self.memories.get(fragment, codec_memory.EMPTY)
    lost = memory.decayed(self._decay)
    if self._encodes_on_device(local):
      # Where the capture is, so that few bits and not many leave the device.
      encoded, state, finite, kept = codec_programs.encode_difference(
        self._boundary.place(fragment, anchor),
        local,
        lost,
        codec=self.upload,
        keeps_delta=self._feeds_back,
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
        for name, x in self._peers.take(ticket, local).items()
      }
      healthy = all(bool(np.isfinite(x).all()) for x in delta.values())
      total = delta | {name: delta[name] + x for name, x in lost.items()}
      encoded, state = codec_programs.encode(total, self.upload, memory.state)
      return self._payload(capture, encoded, state, delta, lost), healthy

    return finish

  def _payload(
    self,
    capture: m.CaptureId,
    encoded: A.Encoded,
    state: Device,
    delta: Anchor,
    lost: Host,
  ) -> transport.Payload:
    # Δ_c is what the syncer will decode, not what was meant.
    sent = self._sent[capture] = jax.tree.map(np.asarray, encoded)
    if self._feeds_back:
      whole, decoded = on_host(delta), on_host(codec_programs.decode(sent))
      residual = {
        name: x + lost.get(name, 0) - decoded[name] for name, x in whole.items()
      }
      self.pending[capture] = Memory(residual, on_host(state)), whole
    elif state:
      self.pending[capture] = Memory({}, on_host(state)), {}
    return transport.Payload(A.codec_name(self.upload), A.to_buffers(sent))

  def anchor(self, fragment: int) -> transport.Payload:
    """The value that was last received, for a syncer that came back."""
    anchor = self.anchors[fragment]
    assert anchor is not None
    return transport.Payload(
      'f32', A.to_buffers(A.encode(on_host(anchor), 'f32'))
    )

  def seed(self, params: Any, fragment: int) -> transport.Payload:
    """The own value of a fragment, for a syncer without a task."""
    values = on_host(self.partition.take(params, fragment))
    floats = {k: np.asarray(x, np.float32) for k, x in values.items()}
    return transport.Payload('f32', A.to_buffers(A.encode(floats, 'f32')))

  def stage(
    self,
    fragment: int,
    version: m.Version,
    digest: str,
    mode: str,
    capture: m.CaptureId | None,
    payload: transport.Payload,
  ) -> bool:
    """Decode, verify and move a received value; False: it is not as told."""
    return self.start_stage(fragment, version, digest, mode, capture, payload)()

  def start_stage(
    self,
    fragment: int,
    version: m.Version,
    digest: str,
    mode: str,
    capture: m.CaptureId | None,
    payload: transport.Payload,
  ) -> Callable[[], bool]:
    """Dispatches the device's part of `stage`; the result does the rest."""
    value = self._start_decoding(fragment, payload)
    sent = None
    if mode == REBASE and capture is not None:
      # The residual keeps what was not sent, so the parameters must not.
      sent = (
        self.pending[capture][1]
        if self._feeds_back
        else codec_programs.decode(self._sent[capture])
      )

    def finish() -> bool:
      theta = value()
      if theta is None or A.tree_digest(theta) != digest:
        return False
      self._stage(fragment, version, mode, capture, theta, sent)
      return True

    return finish

  def _stage(
    self,
    fragment: int,
    version: m.Version,
    mode: str,
    capture: m.CaptureId | None,
    theta: Host,
    sent: Anchor | None,
    prepared: PyTree = None,
  ) -> None:
    kept = self._kept(fragment, theta)
    operand: Anchor = kept
    if mode == REBASE:
      anchor = self.anchors[fragment]
      assert anchor is not None
      operand = A.rebase_shift(theta, on_host(anchor), sent and on_host(sent))
    on_device, ticket = self._spread(fragment, operand)
    # Looked up here: the capture may be forgotten before the adoption.
    memory = self._memory_after(fragment, mode, capture, theta)
    staged = Staged(
      version=version,
      mode=mode,
      loses=memory.residual if memory else None,
      memory=memory,
      theta=kept,
      operand=on_device,
      ticket=ticket,
      prepared=prepared,
    )
    self._set_staged(fragment, staged)

  def _set_staged(self, fragment: int, staged: Staged) -> None:
    # A boundary may come at any moment: one of the two is always there.
    with self._lock:
      before = self._staged.pop(fragment, None)
      self._staged[fragment] = staged
    if before is not None:
      self._peers.drop(before.ticket)

  def _memory_after(
    self, fragment: int, mode: str, capture: m.CaptureId | None, theta: Host
  ) -> Memory | None:
    """Returns the codec memory that goes with a version, if that changes."""
    if capture is not None and (found := self.pending.get(capture)):
      return found[0]
    memory, anchor = self.memories.get(fragment), self.anchors[fragment]
    is_unsure = mode == OVERWRITE and fragment in self._unsure
    if memory is None or anchor is None or not is_unsure:
      return None
    return memory.unsent(on_host(anchor), theta)

  def _start_decoding(
    self, fragment: int, payload: transport.Payload
  ) -> Callable[[], Host | None]:
    """Returns a function that gives a broadcast's value, or None for a bad one."""
    if payload.kind == transport.DIFFERENCES:
      return lambda: self._caught_up(fragment, payload.buffers)
    decoded = self._received(fragment, payload)
    return lambda: decoded and self._value(fragment, decoded, payload.kind)

  def _base(self, fragment: int) -> Host | None:
    """Returns the value to which a broadcast's differences are added."""
    initial = self.initial
    if (anchor := self.anchors[fragment]) is not None:
      return on_host(anchor)
    whole = 'f32' if A.quantizes(self.download) else self.download
    return initial.fragment(fragment, whole) if initial else None

  def _caught_up(
    self, fragment: int, buffers: Sequence[np.ndarray]
  ) -> Host | None:
    """Adds differences one by one, so that they round as they did on the syncer."""
    value = self._base(fragment)
    if value is None:
      return None
    specs = self.partition.specs(fragment)
    each = len(A.encoded_spec(specs, self.download))
    try:
      for k in range(0, len(buffers), each):
        step = A.from_buffers(specs, self.download, buffers[k : k + each])
        value = host_decoding.stepped(value, step)
    except ValueError:
      return None
    return value

  def _received(
    self, fragment: int, payload: transport.Payload
  ) -> Device | None:
    """What a broadcast holds, decoded; None: it is not what it should be."""
    whole = 'f32' if A.quantizes(self.download) else self.download
    codecs = {A.codec_name(x): x for x in (whole, self.download)}
    if payload.kind not in codecs:
      return None
    specs = self.partition.specs(fragment)
    try:
      encoded = A.from_buffers(specs, codecs[payload.kind], payload.buffers)
      return A.decode_received(encoded, codec_programs.decode)
    except ValueError:
      return None

  def _value(self, fragment: int, decoded: Device, kind: str) -> Host | None:
    """The value that a broadcast makes; None: it is a step from nothing."""
    if kind == 'f32' or not A.quantizes(self.download):
      # Copied, because the transport takes its receive buffers back.
      return {name: np.array(x, np.float32) for name, x in decoded.items()}
    base = self._base(fragment)
    if base is None:
      return None
    # NumPy adds, as in `A.stepped`, so that the bits are the syncer's.
    return {name: x + np.asarray(decoded[name]) for name, x in base.items()}

  def forget(self, capture: m.CaptureId) -> None:
    """A capture is resolved."""
    captured = self._captured.pop(capture, None)
    if captured is not None:
      self._peers.drop(captured.ticket)
    self._sent.pop(capture, None)
    self.pending.pop(capture, None)
