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
import xxhash

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.boundary import Boundary
from diloco_jax.island.exchange.moving import on_host
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.exchange.records import Capture
from diloco_jax.island.exchange.records import Fragment
from diloco_jax.island.exchange.records import Holdings
from diloco_jax.island.exchange.views import Device
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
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


@functools.partial(jax.jit, static_argnames='codec')
def _received(
  theta: Tensors, before: Tensors, state: Device, codec: str | A.Codec
) -> tuple[Tensors, Device]:
  """Returns what islands have after a broadcast, and the codec's next state.

  No merge donates these buffers.
  """
  sent = jax.tree.map(jnp.subtract, theta, before) if before else theta
  rounded, state = compress.rounded_with_state(_numbered(sent), codec, state)
  if before:
    return jax.tree.map(jnp.add, before, _in_order(rounded)), state
  return jax.tree.map(jnp.copy, _in_order(rounded)), state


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


class Resident(Exchange):
  """The exchange of an island whose messages and broadcasts stay on the devices."""

  def __init__(self, partition: A.Partition, boundary: Boundary) -> None:
    super().__init__(partition, boundary.design.download, boundary)
    # The captures that were dispatched behind the current step, by fragment.
    self._expected: dict[int, Capture] = {}
    self._shardings = [
      boundary.value_shardings(x.number) for x in self.fragments
    ]

  def _as_anchor(self, fragment: int, value: PyTree) -> Anchor:
    placed = jax.device_put(dict(value), self._shardings[fragment])
    return Anchor(placed, value.digest)

  def _is_same(self, anchor: PyTree, value: PyTree) -> bool:
    return bool(anchor.digest == value.digest)

  # Sending.

  def forget_expected(self) -> None:
    self._expected.clear()

  def expect(self, params: PyTree, fragment: int) -> None:
    """Dispatches the encoding of a capture that `capture` may then use."""
    own = self.fragments[fragment]
    if fragment not in self._expected and own.anchor is not None:
      self._expected[fragment] = made = super()._encoded(params, own)
      for x in made.held[programs.CHECKS].arrays.values():
        x.copy_to_host_async()

  def _encoded(self, params: PyTree, own: Fragment) -> Capture:
    self.expect(params, own.number)
    return self._expected.pop(own.number)

  def delta(self, capture: m.CaptureId) -> tuple[Contribution, bool]:
    own = self.captures[capture]
    (checks,) = own.held[programs.CHECKS].arrays.values()
    made = self.devices.programs_of(own.fragment)
    encoded = made.message(own.held[programs.WIRE].arrays)
    return Contribution(encoded, checks, made.selection), self._is_finite(own)

  # Receiving.

  def received(self, fragment: int, version: _Version) -> Anchor:
    return version.on(self._shardings[fragment])

  def _received(
    self, own: Fragment, digest: str, payload: _Delivery
  ) -> tuple[Anchor, Holdings] | None:
    held = getattr(own.anchor, 'digest', _first_digest(own.number))
    return (payload.anchor, {}) if payload.base in ('', held) else None

  def adopt(
    self, params: PyTree, fragment: int, version: m.Version | None
  ) -> PyTree:
    self._expected.pop(fragment, None)
    return super().adopt(params, fragment, version)

  def anchor(self, fragment: int) -> PyTree:
    return self.anchors[fragment]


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
    self._codec_states: dict[int, Device] = {}  # Of the download codec.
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
    received, _ = _received(_in_order(theta), [], {}, codec)
    return self._publish(p, _named(theta, received), digest)

  def _theta(self, fragment: int, base: m.Version | None = None) -> Theta:
    return self._whole(fragment, _first_digest(fragment))

  def inspect(self, fragment: int, value: Contribution) -> tuple[str, float]:
    if not (value.is_healthy and math.isfinite(value.norm)):
      return 'nonfinite', 0.0
    return '', self.store.guarded_norm(fragment, value, value.norm)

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
    received, self._codec_states[p] = _received(
      _in_order(theta),
      _in_order(before.anchor),
      self._codec_states.get(p, {}),
      store.download,
    )
    if compress.is_users(store.download):
      store.check_finite('sync.download', p, _named(theta, received))
      store.raise_if_not_finite()  # No island may adopt such a value.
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
