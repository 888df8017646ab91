"""The owner of an island's fragments and captures.

A fragment's *anchor* is the global value that the island has adopted last. A *capture*
is the fragment's local value at one step boundary, and its pseudo-gradient is the
anchor minus that value. The state machine in `protocol.island` orders this life:

1. *Captured*, by the training thread, between two steps.
2. *Sent*. The driver's threads encode it while training continues.
3. *Merged* by the syncer, whose broadcast then names the capture as included.
4. *Staged*. The driver's threads verify the broadcast and move it to the devices.
5. *Adopted*, by the training thread, or by the driver's while the island joins. The
   value is the new anchor, the codec's memory advances, and the capture is forgotten.

A capture that is *late* for its round, or *rejected*, is not named by that round's
broadcast, and leaves the codec's memory as it was. Rebasing keeps its steps in the
parameters, so that the next capture has them too, whereas overwriting discards them.
With `Settings.pools`, a later round may still include a late capture, so it is kept
until a broadcast names it or the next capture replaces it. After repeated rejections,
the syncer has the island *revert* to its anchors.

During training only an adoption replaces an anchor, and the state machine stages a
version again if the anchor has changed meanwhile. Fields are replaced instead of being
modified, and only `Fragment.staged`, which two threads swap, needs a lock.
"""

from collections.abc import Callable, Collection, Sequence
import functools
import threading

import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import broadcasts
from diloco_jax.island.exchange import codec_memory
from diloco_jax.island.exchange.broadcasts import Broadcast
from diloco_jax.island.exchange.device_ops import MODES
from diloco_jax.island.exchange.device_ops import on_host
from diloco_jax.island.exchange.initial_parameters import InitialParameters
from diloco_jax.island.exchange.plain import Plain
from diloco_jax.island.exchange.records import Anchor
from diloco_jax.island.exchange.records import Capture
from diloco_jax.island.exchange.records import Fragment
from diloco_jax.island.exchange.records import Sending
from diloco_jax.island.exchange.records import Staged
from diloco_jax.island.exchange.rule_boundary import RULE
from diloco_jax.island.exchange.strategy import Strategy
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import KEEP
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.pytrees import PyTree
from diloco_jax.transport import base as transport


class Exchange:
  """Keeps the records, and has a `Strategy` compute on them.

  Attributes:
    fragments: A record for each fragment.
    captures: A record for each capture that is not yet forgotten.
    initial: It stands in for missing anchors, until all of them have arrived.
    is_training: Whether the island has joined.
  """

  def __init__(self, partition: A.Partition, strategy: Strategy) -> None:
    self.partition = partition
    self.upload, self.download = strategy.upload, strategy.download
    self.fragments = [Fragment(p) for p in range(len(partition.sizes))]
    self.captures: dict[m.CaptureId, Capture] = {}
    self.initial: InitialParameters | None = None
    self.is_training = False
    self.strategy = strategy
    self._is_rejoining = False
    self._lock = threading.Lock()

  # The life of a capture.

  def capture(
    self, params: PyTree, fragment: int, capture: m.CaptureId
  ) -> PyTree:
    """Keeps a fragment as it is, and returns the parameters to train on with."""
    own = self.fragments[fragment]
    assert own.anchor is not None
    params, self.captures[capture] = self.strategy.capture(params, own)
    own.newest, own.is_unsure, own.repeated = capture, False, None
    return params

  def start_delta(self, capture: m.CaptureId) -> Sending:
    """Dispatches the encoding. Raises KeyError if the capture is forgotten."""
    own = self.captures[capture]
    return self.strategy.encode(self.fragments[own.fragment], own)

  def delta(self, capture: m.CaptureId) -> tuple[transport.Payload, bool]:
    """Like `start_delta`, but it waits for the result."""
    return self.start_delta(capture)()

  def start_stage(
    self,
    fragment: int,
    version: m.Version,
    digest: str,
    mode: str,
    capture: m.CaptureId | None,
    payload: transport.Payload,
  ) -> Callable[[], bool]:
    """Dispatches the decoding of a version, which includes `capture` if it is given.

    Returns:
      A function that finishes the staging, and returns whether the value is intact.
    """
    own = self.fragments[fragment]
    broadcast = Broadcast(
      version,
      digest,
      mode,
      payload,
      self.partition.specs(fragment),
      self.download,
      functools.partial(self._base, own),
      lambda: self.is_training,
    )
    included = None if capture is None else self.captures.get(capture)
    prepared = self.strategy.stage(own, broadcast, included)

    def finish() -> bool:
      staged = prepared()
      if staged and (replaced := self._replace_staged(own, staged)):
        self.strategy.release(replaced.operand)
      return staged is not None

    return finish

  def adopt(
    self, params: PyTree, fragment: int, version: m.Version | None
  ) -> PyTree:
    """Carries out an `actions.AdoptOrder`, and returns the parameters.

    Args:
      params: The parameters, or None while a joining island has none.
      fragment: The fragment's number.
      version: The staged version, or None to revert to the anchor. Only data
        parallelism uses `NO_VERSION` and `KEEP`, to repeat steps after a crash.
    """
    own, strategy = self.fragments[fragment], self.strategy
    if version is None:
      return strategy.revert(params, own, self.is_training)
    if version == m.NO_VERSION:  # See `protocol.island.data_parallel`.
      return (
        strategy.repeat_merge(params, own)
        if isinstance(strategy, Plain)
        else params
      )
    staged = self._replace_staged(own, None)
    assert staged is not None and staged.version == version
    if staged.mode == KEEP:
      strategy.adopt(None, own, staged)
      own.repeated = own.repeated or own.anchor
    else:
      params = strategy.adopt(params, own, staged)
    self._advance(own, staged)
    return params

  def forget(self, capture: m.CaptureId) -> None:
    """Drops a capture that is merged, or that no round can merge any more."""
    own = self.captures.pop(capture, None)
    if own is not None and own.local is not None:
      self.strategy.release(own.local)

  def _replace_staged(
    self, own: Fragment, staged: Staged | None
  ) -> Staged | None:
    with self._lock:
      before, own.staged = own.staged, staged
    return before

  def _advance(self, own: Fragment, staged: Staged) -> None:
    own.anchor, own.version = staged.value, staged.version
    newest = self.captures.get(own.newest) if own.newest else None
    if staged.memory is not None:
      own.memory = staged.memory
    elif staged.mode == OVERWRITE and newest and newest.memory:
      own.is_unsure = True  # A later version may include that capture.
    self._is_rejoining |= staged.version.merges > 0
    if self.initial and None not in self.anchors:
      self.initial = None

  def _base(self, own: Fragment) -> Host | None:
    initial = self.initial
    if own.anchor is not None:
      return own.host_anchor()
    return (
      initial.fragment(own.number, broadcasts.whole_codec(self.download))
      if initial
      else None
    )

  # Starting and saving.

  def warm_up(self, params: PyTree, modes: Collection[str] = MODES) -> None:
    """Compiles for these adoptions. A rejoining island compiles codecs on first use."""
    self.strategy.warm_up(params, modes, lambda: not self._is_rejoining)

  @property
  def anchors(self) -> list[Anchor | None]:
    return [x.anchor for x in self.fragments]

  def clear(self) -> None:
    """Drops all arrays, because the island has ended."""
    self.fragments = [Fragment(x.number) for x in self.fragments]
    self.captures.clear()

  def saved_memory(self) -> Host:
    """Returns what a checkpoint holds besides the anchors."""
    states = {
      x.number: x.rule_state.get() for x in self.fragments if x.rule_state
    }
    memories = {x.number: x.memory for x in self.fragments if x.memory}
    return codec_memory.flattened(memories) | {
      f'{RULE}/{p}/{name}': x
      for p, state in states.items()
      for name, x in state.items()
    }

  def take_up(
    self, anchors: Sequence[Host], memory: Host | None = None
  ) -> None:
    """Continues with the anchors and the `saved_memory` of a checkpoint."""
    self._is_rejoining = True
    for own, anchor in zip(self.fragments, anchors, strict=True):
      self.strategy.restore(own, anchor, memory or {})

  def assembled(self, params_like: PyTree) -> PyTree:
    """Returns all anchors on the host, in the structure of the parameters."""
    return self.partition.assemble(
      params_like, [x.host_anchor() for x in self.fragments]
    )

  def anchor(self, fragment: int) -> transport.Payload:
    """Returns an anchor for a syncer that has restarted."""
    return _exact(self.fragments[fragment].host_anchor())

  def seed(self, params: PyTree, fragment: int) -> transport.Payload:
    """Returns a fragment's initial value for a syncer that has no task."""
    return _exact(on_host(self.partition.take(params, fragment)))


def _exact(values: Host) -> transport.Payload:
  floats = {name: np.asarray(x, np.float32) for name, x in values.items()}
  return transport.Payload('f32', A.to_buffers(A.encode(floats, 'f32')))
