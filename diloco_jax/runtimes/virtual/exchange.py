"""An exchange whose arrays stay on the devices. Only their norms reach the host.

A simulated link needs no bytes, so a broadcast is the value that its receiver would
decode. It moves to the receiver's group of devices when it is sent, and the islands of
that group share this copy as their anchor. A digest then names a version without
hashing its values.
"""

from collections.abc import Callable, Mapping, Sequence
import dataclasses
import functools
import math
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
import xxhash

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.host import xla
from diloco_jax.island.exchange.broadcasts import Broadcast
from diloco_jax.island.exchange.codec_memory import Memory
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.island.exchange.device_ops import on_host
from diloco_jax.island.exchange.plain import Plain
from diloco_jax.island.exchange.plain import memory_after
from diloco_jax.island.exchange.records import Capture
from diloco_jax.island.exchange.records import Fragment
from diloco_jax.island.exchange.records import Held
from diloco_jax.island.exchange.records import Sending
from diloco_jax.island.exchange.records import Staged
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.method import methods
from diloco_jax.runtimes.virtual.engine.array_backend import ArraySyncer
from diloco_jax.runtimes.virtual.engine.symbolic_backend import Theta
from diloco_jax.syncer.device_merge import Contribution
from diloco_jax.syncer.store import Piece
from diloco_jax.syncer.store import Store

# The programs take tensors in order of name, so equal fragments share a compilation.
Tensors = Sequence[jax.Array]


def _in_order(values: Mapping[str, PyTree]) -> list[PyTree]:
  return [values[name] for name in sorted(values)]


def _named(like: Mapping[str, object], tensors: Tensors) -> Device:
  return dict(zip(sorted(like), tensors, strict=True))


def _numbered(tensors: Tensors) -> Device:
  return {f'{k:09d}': x for k, x in enumerate(tensors)}


@functools.partial(jax.jit, static_argnames=('codec', 'decay', 'whole'))
def _encode(
  anchor: Tensors,
  local: Tensors,
  lost: Tensors,
  codec: str | A.Codec,
  decay: float | None,
  whole: jax.sharding.Sharding | None,
) -> tuple[A.Encoded, jax.Array, Tensors, Tensors]:
  """Returns the fields of a `Contribution`, the pseudo-gradient and the residual.

  The last two are empty without error feedback, for which `decay` is None.
  """
  delta = jax.tree.map(lambda x, y: x - y.astype(x.dtype), anchor, local)
  total = (
    jax.tree.map(lambda x, y: x + decay * y, delta, lost) if lost else delta
  )
  # An accelerator's compiler would remove a narrowing cast and its inverse.
  encoded = jax.lax.optimization_barrier(A.encode(_numbered(total), codec))
  sent = _in_order(A.decode(encoded))
  squares = jnp.stack([jnp.sum(x * x) for x in sent]).sum()
  is_finite = jnp.stack([jnp.isfinite(x).all() for x in delta]).all()
  measured = jnp.stack([squares, is_finite.astype(squares.dtype)])
  if whole is not None:
    encoded = jax.lax.with_sharding_constraint(encoded, whole)
  if decay is None:
    return encoded, measured, [], []
  residual = jax.tree.map(jnp.subtract, total, sent)
  return encoded, measured, delta, residual


@functools.partial(jax.jit, static_argnames='shardings')
def _shift(
  theta: Tensors,
  anchor: Tensors,
  merged: A.Encoded | Tensors,
  shardings: tuple[jax.sharding.Sharding, ...],
) -> Tensors:
  """Returns what a rebase adds to the parameters, as `algorithm.rebase_shift` does."""
  if isinstance(merged, A.Encoded):
    merged = _in_order(A.decode(merged))
  shift = jax.tree.map(jnp.subtract, theta, anchor)
  shift = jax.tree.map(jnp.add, shift, merged) if merged else shift
  placed: Tensors = (
    jax.lax.with_sharding_constraint(shift, list(shardings))
    if shardings
    else shift
  )
  return placed


@functools.partial(jax.jit, static_argnames='codec')
def _received(theta: Tensors, before: Tensors, codec: str | A.Codec) -> Tensors:
  """Returns what islands have after a broadcast, in buffers that no merge donates."""
  sent = jax.tree.map(jnp.subtract, theta, before) if before else theta
  decoded = _in_order(compress.rounded(_numbered(sent), codec))
  found: Tensors = (
    jax.tree.map(jnp.add, before, decoded)
    if before
    else jax.tree.map(jnp.copy, decoded)
  )
  return found


def _digest(*parts: object) -> str:
  return xxhash.xxh3_128_hexdigest(repr(parts).encode())


def _first_digest(fragment: int) -> str:
  return _digest('start', fragment)


class Anchor(dict[str, PyTree]):
  """The tensors of a version, which know its digest."""

  def __init__(self, tensors: Mapping[str, PyTree], digest: str) -> None:
    super().__init__(tensors)
    self.digest = digest


def anchor_on_host(anchor: Mapping[str, PyTree]) -> Anchor:
  return Anchor(on_host(anchor), getattr(anchor, 'digest', ''))


@dataclasses.dataclass(eq=False)
class _Version:
  """A version of a fragment, which moves to each group of devices once.

  Attributes:
    anchor: Its value on the syncer's device.
    earlier: The digests of the versions from which differences lead to it.
  """

  anchor: Anchor
  earlier: tuple[str, ...] = ()
  _copies: dict[object, Anchor] = dataclasses.field(default_factory=dict)

  def on(self, shardings: Mapping[str, jax.sharding.Sharding]) -> Anchor:
    key = tuple(shardings.values())
    if key not in self._copies:
      placed = jax.device_put(dict(self.anchor), shardings)
      self._copies[key] = Anchor(placed, self.anchor.digest)
    return self._copies[key]


class _Delivery(NamedTuple):
  """The payload of a broadcast."""

  anchor: Anchor  # On the receiver's devices.
  base: str  # The digest of the anchor that its receiver must have, if any.


@dataclasses.dataclass
class Resident(Plain):
  """The `Strategy` of an island whose anchors and residuals are on its devices."""

  # The captures that were dispatched behind the current step, by fragment.
  _expected: dict[int, tuple[Capture, Contribution]] = dataclasses.field(
    default_factory=dict
  )

  def _shardings(self, fragment: int) -> dict[str, jax.NamedSharding]:
    return cast(dict[str, jax.NamedSharding], self.boundary.shardings[fragment])

  @functools.cached_property
  def _whole(self) -> jax.NamedSharding | None:
    """Replicates over the island's devices, if it has several."""
    first = next(iter(self._shardings(0).values()))
    return first.update(spec=jax.P()) if first.num_devices > 1 else None

  def _settled(self, results: PyTree) -> PyTree:
    """Waits on several CPUs, which abort if the collectives of programs overlap."""
    must_wait = self._whole and xla.platform(self._whole.mesh) == 'cpu'
    return jax.block_until_ready(results) if must_wait else results

  def as_anchor(self, fragment: int, value: PyTree) -> Anchor:
    return Anchor(self.boundary.place(fragment, value), value.digest)

  def restore(self, fragment: Fragment, anchor: PyTree, saved: PyTree) -> None:
    super().restore(fragment, anchor, saved)
    if memory := fragment.memory:
      placed: PyTree = self.boundary.place(fragment.number, memory.residual)
      fragment.memory = memory._replace(residual=placed)

  # Sending.

  def forget_expected(self) -> None:
    self._expected.clear()

  def expect(self, params: PyTree, fragment: Fragment) -> None:
    """Dispatches the encoding of a capture that `capture` may then return."""
    p, anchor = fragment.number, fragment.anchor
    if p in self._expected or anchor is None:
      return
    results = _encode(
      _in_order(anchor),
      _in_order(self.boundary.view(params, p)),
      _in_order(fragment.memory.residual) if fragment.memory else [],
      codec=self.upload,
      decay=self.error_decay if self.error_feedback else None,
      whole=self._whole,
    )
    encoded, measured, delta, residual = self._settled(results)
    measured.copy_to_host_async()
    capture = Capture(p, None, sent=encoded)
    if self.error_feedback:
      kept: PyTree = _named(anchor, delta), _named(anchor, residual)
      capture.delta, capture.memory = kept[0], Memory(kept[1], {})
    self._expected[p] = capture, Contribution(encoded, measured)

  def capture(
    self, params: PyTree, fragment: Fragment
  ) -> tuple[PyTree, Capture]:
    self.expect(params, fragment)
    capture, contribution = self._expected.pop(fragment.number)
    capture.local = Held({'measured': contribution.measured}, 0)
    return params, capture

  def encode(self, fragment: Fragment, capture: Capture) -> Sending:
    assert capture.sent is not None and capture.local is not None
    sent: PyTree = Contribution(capture.sent, capture.local.arrays['measured'])
    return lambda: (sent, sent.is_healthy)

  # Receiving.

  def received(self, fragment: int, version: _Version) -> Anchor:
    return version.on(self._shardings(fragment))

  def stage(
    self, fragment: Fragment, broadcast: Broadcast, included: Capture | None
  ) -> Callable[[], Staged | None]:
    p, (value, base) = fragment.number, cast(_Delivery, broadcast.payload)
    if base and base != getattr(fragment.anchor, 'digest', _first_digest(p)):
      return lambda: None
    merged: PyTree = []
    if included is not None:
      # The residual keeps what was not sent, so the parameters must not.
      merged = _in_order(included.delta) if included.delta else included.sent
    # Only the adoption computes the shift, which thus takes no memory until then.
    staged = Staged(
      broadcast.version,
      broadcast.mode,
      value,
      Held({'merged': merged}, 0),
      memory_after(fragment, broadcast.mode, included, value),
    )
    return lambda: staged

  def adopt(self, params: PyTree, fragment: Fragment, staged: Staged) -> PyTree:
    p, operand = fragment.number, cast(Device, staged.value)
    if params is None:
      return None
    if staged.mode == REBASE:
      assert fragment.anchor is not None
      shift = _shift(
        _in_order(operand),
        _in_order(fragment.anchor),
        staged.operand.arrays['merged'],
        tuple(_in_order(self._shardings(p))) if self._whole else (),
      )
      operand = _named(operand, self._settled(shift))
    return self._apply(params, p, staged.mode, Held(operand, 0))

  def _spread(self, fragment: int, values: PyTree) -> Held:
    return Held(self.boundary.place(fragment, values), 0)

  def _apply(
    self, params: PyTree, fragment: int, mode: str, operand: Held
  ) -> PyTree:
    self._expected.pop(fragment, None)
    params = super()._apply(params, fragment, mode, operand)
    return self._settled(params)

  def repeat_merge(self, params: PyTree, fragment: Fragment) -> PyTree:
    """It is so rare that it may use the host."""
    if fragment.repeated is None:
      return params
    plain = Plain(self.partition, self.boundary, self.upload, self.download)
    return plain.repeat_merge(params, fragment)


class ResidentSyncer(ArraySyncer):
  """Merges on one device, which also has the value that islands were sent last.

  Attributes:
    receiver: Returns the exchange of an island, or None if it has ended.
  """

  def __init__(
    self,
    store: Store,
    start: Callable[[], PyTree],
    saved: Sequence[Piece] | None,
    device: jax.Device,
  ) -> None:
    store.merge_on(device)
    super().__init__(store, start, saved)
    self.receiver: Callable[[int], Resident | None] = lambda index: None
    self._device = device
    self._sends_differences = A.quantizes(store.download)
    self._newest: dict[int, _Version] = {}
    self._taken: dict[int, str] = {}  # The digests of the islands' anchors.
    self._history = [
      payload_sizes.history_length(
        methods.wire_bytes(store.partition, p, store.download)
        / max(1, 4 * size)
      )
      for p, size in enumerate(store.partition.sizes)
    ]

  def _publish(
    self, p: int, tensors: Device, digest: str, earlier: Sequence[str] = ()
  ) -> Theta:
    kept = tuple(earlier[-self._history[p] :])
    self._newest[p] = _Version(Anchor(tensors, digest), kept)
    return Theta(digest, digest, self._newest[p])

  def _whole(self, p: int, digest: str) -> Theta:
    """Publishes the fragment itself, in place of a difference."""
    theta = self.store.on_device(p)
    codec = 'f32' if self._sends_differences else self.store.download
    received = _received(_in_order(theta), [], codec)
    return self._publish(p, _named(theta, received), digest)

  def _theta(self, fragment: int, base: m.Version | None = None) -> Theta:
    return self._whole(fragment, _first_digest(fragment))

  def inspect(self, fragment: int, value: Contribution) -> tuple[str, float]:
    if not math.isfinite(value.norm):
      return 'nonfinite', 0.0
    return '', min(value.norm, float(np.finfo(np.float32).max))

  def merge(self, action: a.Merge, values: Sequence[PyTree]) -> Theta:
    p, store = action.fragment, self.store
    weights = [x.weight for x in action.inputs]
    store.merge(
      p, values, weights, action.scale, action.origins, action.progress
    )
    store.measure(p, values, weights)
    store.on_merge(action, values)
    before, theta = self._newest[p], store.on_device(p)
    norms = [x.norm for x in values]
    digest = _digest(before.anchor.digest, *action.version, weights, norms)
    if not self._sends_differences:
      return self._whole(p, digest)
    received = _received(
      _in_order(theta), _in_order(before.anchor), store.download
    )
    earlier = (*before.earlier, before.anchor.digest)
    return self._publish(p, _named(theta, received), digest, earlier)

  def payload(self, value: PyTree, message: m.Broadcast) -> PyTree:
    count = payload_sizes.differences(
      message.base, message.version, len(value.earlier)
    )
    digests = *value.earlier, value.anchor.digest
    receiver, anchor = self.receiver(message.island), value.anchor
    if receiver is not None:
      anchor = receiver.received(message.fragment, value)
    return _Delivery(anchor, '' if count is None else digests[-1 - count])

  def take_anchor(self, action: a.TakeAnchor, value: Anchor) -> bool:
    if value.digest != action.digest:
      return False
    self.store.keep_anchor(action.fragment, on_host(value))
    self._taken[action.fragment] = value.digest
    return True

  def restore(self, orders: Sequence[a.RestoreOrder]) -> list[Theta]:
    saved, made = self._saved or (), super().restore(orders)
    for p, source in ((x.fragment, x.source) for x in orders):
      if source == a.ANCHOR:
        made[p] = self._whole(p, self._taken.pop(p))
      elif source == a.SNAPSHOT and (told := saved[p].told):
        placed = jax.device_put(dict(told), self._device)
        made[p] = self._publish(p, placed, cast(Anchor, told).digest)
      elif source == a.SNAPSHOT:
        made[p] = self._whole(p, cast(Anchor, saved[p].told).digest)
    return made

  def digests(self) -> tuple[str, ...]:
    return tuple(self._newest[p].anchor.digest for p in range(self._count))

  def pieces(self) -> list[Piece]:
    pieces = []
    for p, piece in enumerate(self.store.copies()):
      newest = self._newest[p].anchor
      told = on_host(newest) if self._sends_differences else {}
      pieces.append(piece._replace(told=Anchor(told, newest.digest)))
    return pieces
