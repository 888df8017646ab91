"""The owner of an island's fragments and captures.

A fragment's *anchor* is the global value that the island has adopted last. A *capture*
is its contribution at one step boundary, whose pseudo-gradient is the anchor minus the
local value. The state machine in `protocol.island` orders this life:

1. *Captured*. Between two steps, the training thread has the devices encode it.
2. *Sent*. The driver's thread fetches the message while training continues.
3. *Merged* by the syncer, whose broadcast then names the capture as included.
4. *Staged*. The driver's thread verifies the broadcast and moves it to the devices.
5. *Adopted*, by the training thread, or by the driver's while the island joins. The
   value is the new anchor, the states advance, and the capture is forgotten.

The devices keep the anchors and the states of the rule and the codec. This host follows
each anchor from the same encoded bytes. Its copy verifies digests, and serves
checkpoints and a recovering syncer.

A capture that is *late* for its round, or *rejected*, is not named by that round's
broadcast, and leaves the states as they were. Rebasing keeps its steps in the
parameters, so that the next capture has them too, whereas overwriting discards them.
With `Settings.pools`, a later round may still include a late capture, so it is kept
until a broadcast names it or the next capture replaces it. After repeated rejections,
the syncer has the island *revert* to its anchors.

A user's rule sees only merges that continue the island's anchor. After a join or a
rollback, its state comes from `init`, unless the anchor's value is the same.

During training only an adoption replaces an anchor, and the state machine stages a
version again if the anchor has changed meanwhile. Only `Fragment.staged`, which two
threads swap, needs a lock.
"""

import collections
from collections.abc import Sequence
import threading

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import boundary as boundary_lib
from diloco_jax.island.exchange import broadcasts
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.boundary import Boundary
from diloco_jax.island.exchange.devices import Devices
from diloco_jax.island.exchange.devices import Held
from diloco_jax.island.exchange.initial_parameters import InitialParameters
from diloco_jax.island.exchange.moving import on_host
from diloco_jax.island.exchange.programs import ANCHOR
from diloco_jax.island.exchange.programs import BROADCAST
from diloco_jax.island.exchange.programs import BY_RULE
from diloco_jax.island.exchange.programs import CHECKS
from diloco_jax.island.exchange.programs import CODEC
from diloco_jax.island.exchange.programs import DELTA
from diloco_jax.island.exchange.programs import NEW
from diloco_jax.island.exchange.programs import RULE
from diloco_jax.island.exchange.programs import WIRE
from diloco_jax.island.exchange.records import Anchor
from diloco_jax.island.exchange.records import Capture
from diloco_jax.island.exchange.records import Fragment
from diloco_jax.island.exchange.records import Holdings
from diloco_jax.island.exchange.records import Staged
from diloco_jax.island.exchange.saved_states import SavedStates
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import KEEP
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import logs
from diloco_jax.transport import base as transport


class Exchange:
  """Keeps the records, and has the devices compute on them.

  Attributes:
    fragments: A record for each fragment.
    captures: A record for each capture that is not yet forgotten.
    initial: It stands in for missing anchors, until all of them have arrived.
    is_training: Whether the island has joined.
  """

  def __init__(
    self,
    partition: A.Partition,
    download: str | A.Codec,
    boundary: Boundary | None = None,
    peers: group.Peers = group.ALONE,
  ) -> None:
    """Without a boundary, it only follows the global model, as an evaluator does."""
    self.partition, self.download = partition, download
    self.fragments = [Fragment(p) for p in range(len(partition.sizes))]
    self.captures: dict[m.CaptureId, Capture] = {}
    self.initial: InitialParameters | None = None
    self.is_training = False
    self._lock = threading.Lock()
    self._has_devices = boundary is not None
    if boundary is not None:
      self.devices = Devices(boundary, peers)
      self._arithmetic = boundary.design.arithmetic
      self._saved = SavedStates(partition, boundary.design, 0)
    # Whether each adoption by a user's rule has worked, until that is known.
    self._outcomes: collections.deque[PyTree] = collections.deque()
    self._has_warned = False

  def assign(self, island: int) -> None:
    """Sets the island's index. States that were made for another one are dropped."""
    if self._has_devices and island != self.devices.island:
      self.devices.island = island
      design = self.devices.boundary.design
      self._saved = SavedStates(self.partition, design, island)
      for own in self.fragments:
        own.drop(RULE, CODEC)

  # What the devices hold.

  def _give(self, fragment: int, value: Anchor) -> Held:
    arrays: PyTree = programs.group(NEW, [value[x] for x in sorted(value)])
    if isinstance(next(iter(value.values())), jax.Array):
      return Held(arrays)  # The host shares it with the devices.
    return self.devices.give(fragment, arrays)

  def _as_anchor(self, fragment: int, value: Host) -> Anchor:
    """Moves a value to where the devices hold it, if the host can read it there."""
    if not (self._has_devices and self.devices.is_alone):
      return value
    if not self.devices.boundary.is_in_host_memory:
      return value
    held = self._give(fragment, value)
    return dict(zip(sorted(value), held.arrays.values(), strict=True))

  def _complete(self, own: Fragment) -> Holdings:
    """Returns the anchor and the states, after giving the devices those that they lack."""
    assert own.anchor is not None
    p = own.number
    if ANCHOR not in own.held:
      own.held[ANCHOR] = self._give(p, own.anchor)
    for kind in list(own.restored):
      own.held[kind] = self.devices.give(p, own.restored.pop(kind))
    shapes = self.devices.programs_of(p).shapes
    missing = [x for x in (RULE, CODEC) if shapes[x] and x not in own.held]
    if missing:
      given = {ANCHOR: own.held[ANCHOR]}
      own.held = (
        self.devices.run(None, p, boundary_lib.START, given)[1] | own.held
      )
    return own.held

  # Sending.

  def _encoded(self, params: PyTree, own: Fragment) -> Capture:
    p = own.number
    _, held = self.devices.run(
      params, p, boundary_lib.SEND, self._complete(own)
    )
    return Capture(p, held)

  def capture(
    self, params: PyTree, fragment: int, capture: m.CaptureId
  ) -> None:
    """Dispatches the encoding of a fragment as it is."""
    own = self.fragments[fragment]
    self.captures[capture] = self._encoded(params, own)
    own.newest, own.is_unsure, own.repeated = capture, False, None
    self._check_outcomes()

  def _is_finite(self, capture: Capture) -> bool:
    (checks,) = capture.held[CHECKS].arrays.values()
    is_finite = bool(np.asarray(checks)[1])
    if not is_finite and self._arithmetic.own_rule:
      self._warn('send', 'the syncer rejects the contribution')
    return is_finite

  def delta(self, capture: m.CaptureId) -> tuple[PyTree, bool]:
    """Returns a capture's payload, and whether it is finite. Raises KeyError."""
    own = self.captures[capture]
    is_finite = self._is_finite(own)
    if (
      not is_finite and self._arithmetic.own_rule
    ):  # A codec might hide the NaN.
      specs = self.partition.specs(own.fragment)
      return _exact(
        {k: np.full(x.shape, np.nan) for k, x in specs.items()}
      ), False
    wire, codec = own.held[WIRE], self._arithmetic.upload
    arrays = tuple(self.devices.fetch(wire, key) for key in wire.arrays)
    buffers = A.to_buffers(A.Encoded(arrays, codec, (), ()))
    kind = self.devices.programs_of(own.fragment).selection.kind
    return transport.Payload(kind or A.codec_name(codec), buffers), is_finite

  def forget(self, capture: m.CaptureId) -> None:
    """Drops a capture that is merged, or that no round can merge any more."""
    self.captures.pop(capture, None)

  # Receiving.

  def _received(
    self, own: Fragment, digest: str, payload: PyTree
  ) -> tuple[Anchor, Holdings] | None:
    """Returns a broadcast's verified value, and what the devices need to adopt it."""
    p, base = own.number, None
    if broadcasts.has_differences(payload, self.download):
      base = self._base(own)
    specs = self.partition.specs(p)
    found = broadcasts.verified(payload, digest, specs, self.download, base)
    if found is None:
      return None
    value = self._as_anchor(p, found.value)
    if not self.is_training or own.anchor is None:
      return value, {}
    if found.encoded is None or value is not found.value:
      return value, {NEW: self._give(p, value)}
    # They are copied, because the transport takes its receive buffers back.
    arrays = programs.group(BROADCAST, map(np.array, found.encoded.arrays))
    return value, {BROADCAST: self.devices.give(p, arrays)}

  def _base(self, own: Fragment) -> Host | None:
    initial = self.initial
    if own.anchor is not None:
      return own.host_anchor()
    codec = broadcasts.whole_codec(self.download)
    return initial.fragment(own.number, codec) if initial else None

  def stage(
    self,
    fragment: int,
    version: m.Version,
    digest: str,
    mode: str,
    capture: m.CaptureId | None,
    payload: PyTree,
  ) -> bool:
    """Prepares a version that may include `capture`, and returns whether it is intact."""
    own = self.fragments[fragment]
    if (received := self._received(own, digest, payload)) is None:
      return False
    included = None if capture is None else self.captures.get(capture)
    with self._lock:
      own.staged = Staged(version, mode, *received, included)
    return True

  def _is_same(self, anchor: Anchor, value: Anchor) -> bool:
    before, after = on_host(anchor), on_host(value)
    return all(np.array_equal(x, after[k]) for k, x in before.items())

  def _operation(self, own: Fragment, staged: Staged) -> str:
    """Returns the operation of the devices that adopts a version, or KEEP."""
    arithmetic, mode = self._arithmetic, staged.mode
    if arithmetic.own_rule is not None:
      is_later = (
        own.version is None or staged.version.merges > own.version.merges
      )
      if self.is_training and is_later:
        return BY_RULE
    if mode == REBASE and not self.is_training:
      return KEEP  # A joining island rebases only onto the value that it has.
    if arithmetic.own_rule is not None:
      return mode
    has_residual = arithmetic.error_decay is not None and own.is_unsure
    if mode == OVERWRITE and has_residual and not staged.included:
      return boundary_lib.RESUME
    return BY_RULE if self.is_training and mode == arithmetic.adopt else mode

  def _apply(self, params: PyTree, own: Fragment, staged: Staged) -> PyTree:
    p, operation = own.number, KEEP
    if params is not None:
      operation = (
        OVERWRITE if own.anchor is None else self._operation(own, staged)
      )
    restarts = self._arithmetic.own_rule and operation != BY_RULE
    if restarts and own.anchor is not None:
      restarts = not self._is_same(own.anchor, staged.value)
    if staged.mode == KEEP:
      own.repeated = own.repeated or own.anchor
    if operation == KEEP:
      own.drop(ANCHOR)
    else:
      sent = staged.included.held if staged.included else {}
      given = dict(staged.held) or {NEW: self._give(p, staged.value)}
      if operation != OVERWRITE or BROADCAST in given:
        given |= self._complete(own) | {
          k: sent[k] for k in (WIRE, DELTA) if k in sent
        }
      params, results = self.devices.run(params, p, operation, given)
      own.held[ANCHOR] = results[NEW]
      own.held |= {
        k: x[k] for k, x in ((RULE, results), (CODEC, sent)) if k in x
      }
      if self._arithmetic.own_rule and CHECKS in results:
        self._outcomes.extend(results[CHECKS].arrays.values())
    if restarts:
      own.drop(RULE)
    return params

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
    own = self.fragments[fragment]
    if version is None:
      return self._revert(params, own)
    if version == m.NO_VERSION:  # See `protocol.island.data_parallel`.
      return self._repeat_merge(params, own)
    with self._lock:
      staged, own.staged = own.staged, None
    assert staged is not None and staged.version == version
    if self._has_devices:
      params = self._apply(params, own, staged)
    own.anchor, own.version = staged.value, staged.version
    if staged.mode == OVERWRITE and not staged.included:
      # A later version may include the newest capture.
      own.is_unsure |= own.newest in self.captures
    if self.initial and None not in self.anchors:
      self.initial = None
    self._check_outcomes()
    return params

  def _revert(self, params: PyTree, own: Fragment) -> PyTree:
    """Overwrites the parameters with the anchor, and resets what rejected steps left."""
    given = {NEW: self._complete(own)[ANCHOR]}
    if not own.is_unsure:
      own.drop(CODEC)
    if self.is_training if self._arithmetic.own_rule else not own.is_unsure:
      own.drop(RULE)
    return self.devices.run(params, own.number, OVERWRITE, given)[0]

  def _repeat_merge(self, params: PyTree, own: Fragment) -> PyTree:
    """Rounds the parameters as the merge of a data-parallel run has done."""
    if (base := own.repeated) is None:
      return params
    given = {
      ANCHOR: base if isinstance(base, Held) else self._give(own.number, base)
    }
    params, results = self.devices.run(
      params, own.number, boundary_lib.REPEAT, given
    )
    own.repeated = results[NEW]
    return params

  def _check_outcomes(self) -> None:
    while self._outcomes and self._outcomes[0].is_ready():
      if not self._outcomes.popleft():
        self._warn(
          'receive', 'the island took the global value and a new state'
        )

  def _warn(self, function: str, consequence: str) -> None:
    if not self._has_warned:
      self._has_warned = True
      text = f"the island rule's `{function}` has returned NaN or infinity"
      logs.tell(logs.WARNING, f'{text}, so {consequence}')

  # Starting and saving.

  def warm_up(self, params: PyTree) -> None:
    self.devices.warm_up(params)

  def offload(self) -> None:
    self.devices.boundary.offloads = True

  @property
  def anchors(self) -> list[Anchor | None]:
    return [x.anchor for x in self.fragments]

  def clear(self) -> None:
    """Drops all arrays, because the island has ended."""
    self.fragments = [Fragment(x.number) for x in self.fragments]
    self.captures.clear()

  def saved_memory(self) -> dict[str, PyTree]:
    """Returns what a checkpoint holds besides the anchors."""
    return {
      name: x
      for own in self.fragments
      for name, x in self._saved.of(own, self.devices)
    }

  def take_up(
    self, anchors: Sequence[Host], memory: Host | None = None
  ) -> None:
    """Continues with the anchors and the `saved_memory` of a checkpoint."""
    for own, anchor in zip(self.fragments, anchors, strict=True):
      own.anchor, own.held = self._as_anchor(own.number, anchor), {}
      own.restored = self._saved.restored(own.number, memory) if memory else {}
      own.is_unsure = bool(own.restored)

  def assembled(self, params_like: PyTree) -> PyTree:
    """Returns all anchors on the host, in the structure of the parameters."""
    return self.partition.assemble(
      params_like, [x.host_anchor() for x in self.fragments]
    )

  def anchor(self, fragment: int) -> PyTree:
    """Returns an anchor's payload for a syncer that has restarted."""
    return _exact(self.fragments[fragment].host_anchor())

  def seed(self, params: PyTree, fragment: int) -> transport.Payload:
    """Returns a fragment's initial value for a syncer that has no task."""
    return _exact(on_host(self.partition.take(params, fragment)))


def _exact(values: Host) -> transport.Payload:
  floats = {name: np.asarray(x, np.float32) for name, x in values.items()}
  return transport.Payload('f32', A.to_buffers(A.encode(floats, 'f32')))
