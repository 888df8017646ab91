"""The anchors of an island that has an island rule, and the rule's states.

A fragment's state belongs to its anchor, and lives beside it on the island's first
host. `send` runs there, off the step's path. For `receive`, the state travels to
the devices with the merge, and the new one is fetched after the step has begun.

The rule sees only merges that continue the island's anchor. After a join or a
rollback, the state comes from `init`, unless the anchor's value is the same.
"""

from collections.abc import Callable, Sequence
import functools
import threading
from typing import NamedTuple

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.island import anchors
from diloco_jax.island import codec_programs
from diloco_jax.island import rule_boundary
from diloco_jax.island.codec_memory import Memory
from diloco_jax.island.device_ops import Device
from diloco_jax.island.device_ops import on_host
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.group import Host
from diloco_jax.island.rule_boundary import RULE
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.runtime import placing
from diloco_jax.storage import named
from diloco_jax.telemetry import logs
from diloco_jax.transport import base as transport


class _State:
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


class _Prepared(NamedTuple):
  """What a staged version was prepared from.

  Attributes:
    state: The state that goes with it, or None if it needs a new one.
    merge: The argument of `receive`, or None if the rule is not applied.
  """

  state: _State | None
  merge: Merged | None = None


class RuleFragments(anchors.Fragments):
  """Sends and adopts by an island rule."""

  def __init__(
    self,
    partition: A.Partition,
    boundary: rule_boundary.RuleBoundary,
    upload: str | A.Codec,
    download: str | A.Codec,
    peers: group.Peers,
  ) -> None:
    super().__init__(
      partition, alpha=0.0, upload=upload, download=download, peers=peers
    )
    self._boundary = self._ruled = boundary
    self._states: dict[int, _State] = {}
    self._versions: dict[int, m.Version] = {}  # Of the anchors, where known.
    self._captured_states: dict[m.CaptureId, _State] = {}
    self._has_warned = False

  def _initial(self, anchor: anchors.Anchor) -> Host:
    with placing.on_host():
      return on_host(self._ruled.rule.init(on_host(anchor)))

  def _restart(self, fragment: int) -> None:
    anchor = self.anchors[fragment]
    assert anchor is not None
    self._states[fragment] = _State(functools.partial(self._initial, anchor))

  def _warn(self, function: str, consequence: str) -> None:
    if not self._has_warned:
      self._has_warned = True
      text = f"the island rule's `{function}` has returned NaN or infinity, so {consequence}"
      logs.tell(logs.WARNING, text)

  # Checkpoints.

  def saved_memory(self) -> Host:
    return super().saved_memory() | {
      f'{RULE}/{p}/{name}': x
      for p, state in self._states.items()
      for name, x in state.get().items()
    }

  def take_up(
    self, anchors: Sequence[Host], memory: Host | None = None
  ) -> None:
    rest = dict(memory or {})
    saved = {k: rest.pop(k) for k in list(rest) if k.startswith(RULE)}
    super().take_up(anchors, rest)
    for p, anchor in enumerate(anchors):
      prefix = f'{RULE}/{p}/'
      own = {
        k.removeprefix(prefix): x
        for k, x in saved.items()
        if k.startswith(prefix)
      }
      self._states[p] = _State(own.copy)
      if named.specs(own) != named.specs(
        self._ruled.rule.init.eval_shape(anchor)
      ):
        text = f"the island rule's state of fragment {p} has another form than in the checkpoint, so it starts again"
        logs.tell(logs.WARNING, text)
        self._restart(p)

  # At a step boundary.

  def capture(
    self, params: PyTree, fragment: int, capture: m.CaptureId
  ) -> PyTree:
    self._captured_states[capture] = self._states[fragment]
    return super().capture(params, fragment, capture)

  def adopt(
    self, params: PyTree, fragment: int, version: m.Version | None
  ) -> PyTree:
    if version is None:
      if self.is_training:  # The state may stem from rejected steps.
        self._restart(fragment)
      return super().adopt(params, fragment, version)
    with self._lock:
      staged = self._staged[fragment]
    state, merge = staged.prepared
    if merge is not None and state is not self._states[fragment]:
      self._peers.drop(staged.ticket)  # The island was reset in between.
      staged.operand, staged.ticket = self._operand(
        fragment, merge, self._states[fragment]
      )
    params = super().adopt(params, fragment, version)
    self._versions[fragment] = version
    if state is None:
      self._restart(fragment)
    return params

  def _put_in_place(
    self, params: PyTree, fragment: int, mode: str, operand: Device, ticket: int
  ) -> PyTree:
    params = super()._put_in_place(params, fragment, mode, operand, ticket)
    if mode == RULE:
      kept = self._peers.order(group.KEEP_RULE_STATE)
      fetch = functools.partial(self._fetched, kept, self._ruled.take_result())
      self._states[fragment] = _State(fetch)
    return params

  def _fetched(self, ticket: int, result: Device) -> Host:
    state = self._peers.take(ticket, result)
    if not state.pop(rule_boundary.HAS_WORKED):
      self._warn('receive', 'the island took the global value and a new state')
    return state

  # On the driver's threads.

  def _encodes_on_device(self, local: Device) -> bool:
    return False

  def start_delta(
    self, capture: m.CaptureId
  ) -> Callable[[], tuple[transport.Payload, bool]]:
    fragment, anchor, local, ticket = self._captured.pop(capture)
    state = self._captured_states.pop(capture)
    memory = self.memories.get(fragment, Memory({}, {}))

    def finish() -> tuple[transport.Payload, bool]:
      whole = self._peers.take(ticket, local)
      delta, message, is_finite = self._ruled.rule.send(
        on_host(anchor), whole, state.get()
      )
      codec = self.upload
      if not is_finite:
        self._warn('send', 'the syncer rejects the contribution')
        codec = 'f32'  # Another codec might hide the NaN.
      encoded, after = codec_programs.encode(
        on_host(message), codec, memory.state
      )
      sent = self._sent[capture] = jax.tree.map(np.asarray, encoded)
      self.pending[capture] = Memory({}, on_host(after)), on_host(delta)
      return transport.Payload(A.codec_name(codec), A.to_buffers(sent)), bool(
        is_finite
      )

    return finish

  def _continues(self, fragment: int, version: m.Version) -> bool:
    """Returns whether a version is a later merge than the island's anchor."""
    held = self._versions.get(fragment)
    return self.is_training and (held is None or version.merges > held.merges)

  def _stage(
    self,
    fragment: int,
    version: m.Version,
    mode: str,
    capture: m.CaptureId | None,
    theta: Host,
    sent: anchors.Anchor | None,
    prepared: PyTree = None,
  ) -> None:
    state, anchor = (
      self._states.get(fragment),
      on_host(self.anchors[fragment] or {}),
    )
    if state is None or not self._continues(fragment, version):
      is_same = anchor and all(
        np.array_equal(x, theta[k]) for k, x in anchor.items()
      )
      prepared = _Prepared(state if is_same else None)
      super()._stage(fragment, version, mode, capture, theta, sent, prepared)
      return
    for other in list(self._states.values()):
      other.get()  # This frees the devices of the states that are still there.
    if capture is None:
      memory = None
      delta = sent = {
        k: np.zeros(x.shape, np.float32) for k, x in theta.items()
      }
    else:
      memory, delta = self.pending[capture]
      sent = sent or codec_programs.decode(self._sent[capture])
    merge = Merged._make(
      (anchor, theta, np.array(capture is not None), delta, on_host(sent))
    )
    operand, ticket = self._operand(fragment, merge, state)
    kept = self._kept(fragment, theta)
    self._set_staged(
      fragment,
      anchors.Staged(
        version,
        RULE,
        None,
        kept,
        operand,
        ticket,
        memory,
        _Prepared(state, merge),
      ),
    )

  def _operand(
    self, fragment: int, merge: Merged, state: _State
  ) -> tuple[Device, int]:
    values = rule_boundary.flat(merge=merge) | state.get()
    shardings = {
      k: x.sharding for k, x in self._ruled.operands[fragment].items()
    }
    ticket = self._peers.give(values, shardings, fragment)
    return self._ruled.hold(fragment, values), ticket

  def forget(self, capture: m.CaptureId) -> None:
    super().forget(capture)
    self._captured_states.pop(capture, None)
