"""Sends and adopts by the user's island rule.

A fragment's state belongs to its anchor, and lives beside it on the island's first
host. `send` runs there, off the step's path. For `receive`, the state travels to
the devices with the merge, and the new one is fetched after the step has begun.

The rule sees only merges that continue the island's anchor. After a join or a
rollback, the state comes from `init`, unless the anchor's value is the same.
"""

import collections
from collections.abc import Callable
import functools

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.host import placing
from diloco_jax.island.exchange import broadcasts
from diloco_jax.island.exchange import codec_memory
from diloco_jax.island.exchange import codec_programs
from diloco_jax.island.exchange import rule_boundary
from diloco_jax.island.exchange.broadcasts import Broadcast
from diloco_jax.island.exchange.codec_memory import Memory
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.island.exchange.device_ops import on_host
from diloco_jax.island.exchange.plain import Plain
from diloco_jax.island.exchange.records import Anchor
from diloco_jax.island.exchange.records import Capture
from diloco_jax.island.exchange.records import Fragment
from diloco_jax.island.exchange.records import Held
from diloco_jax.island.exchange.records import RuleState
from diloco_jax.island.exchange.records import Sending
from diloco_jax.island.exchange.records import Staged
from diloco_jax.island.exchange.rule_boundary import RULE
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.telemetry import logs
from diloco_jax.transport import base as transport


class ByRule(Plain):
  """The `Strategy` of an island with a rule. `Plain` does all that the rule does not."""

  def __init__(
    self,
    partition: A.Partition,
    boundary: rule_boundary.RuleBoundary,
    upload: str | A.Codec,
    download: str | A.Codec,
    peers: group.Peers,
  ) -> None:
    super().__init__(
      partition, boundary, upload, download, peers, may_use_devices=False
    )
    self._ruled = boundary
    self._unfetched: collections.deque[RuleState] = collections.deque()
    self._has_warned = False

  def _initial(self, anchor: Anchor) -> Host:
    with placing.on_host():
      return on_host(self._ruled.rule.init(on_host(anchor)))

  def _warn(self, function: str, consequence: str) -> None:
    if not self._has_warned:
      self._has_warned = True
      text = f"the island rule's `{function}` has returned NaN or infinity, so {consequence}"
      logs.tell(logs.WARNING, text)

  def _restart(self, fragment: Fragment, anchor: Anchor | None) -> None:
    assert anchor is not None
    fragment.rule_state = RuleState(functools.partial(self._initial, anchor))

  def restore(self, fragment: Fragment, anchor: Host, saved: Host) -> None:
    super().restore(fragment, anchor, saved)
    prefix = f'{RULE}/{fragment.number}/'
    own = {
      k.removeprefix(prefix): x
      for k, x in saved.items()
      if k.startswith(prefix)
    }
    fragment.rule_state = RuleState(own.copy)
    if named.specs(own) != named.specs(
      self._ruled.rule.init.eval_shape(anchor)
    ):
      logs.tell(
        logs.WARNING,
        f"the island rule's state of fragment {fragment.number} has another form"
        ' than in the checkpoint, so it starts again',
      )
      self._restart(fragment, fragment.anchor)

  # Sending.

  def capture(
    self, params: PyTree, fragment: Fragment
  ) -> tuple[PyTree, Capture]:
    params, capture = super().capture(params, fragment)
    capture.rule_state = fragment.rule_state
    return params, capture

  def encode(self, fragment: Fragment, capture: Capture) -> Sending:
    anchor, local = capture.take()
    state, capture.rule_state = capture.rule_state, None
    assert state is not None
    memory = fragment.memory or codec_memory.EMPTY

    def finish() -> tuple[transport.Payload, bool]:
      whole = self.peers.take(local.ticket, local.arrays)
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
      sent = capture.sent = jax.tree.map(np.asarray, encoded)
      capture.memory, capture.delta = Memory({}, on_host(after)), on_host(delta)
      return transport.Payload(A.codec_name(codec), A.to_buffers(sent)), bool(
        is_finite
      )

    return finish

  # Receiving.

  def stage(
    self, fragment: Fragment, broadcast: Broadcast, included: Capture | None
  ) -> Callable[[], Staged | None]:
    decoded = broadcasts.start_decoding(broadcast)
    sent = self.start_merged_part(broadcast, included)

    def finish() -> Staged | None:
      if (value := decoded()) is None:
        return None
      state, held = fragment.rule_state, fragment.version
      is_later = held is None or broadcast.version.merges > held.merges
      if state and broadcast.is_training() and is_later:
        merge = _merged(fragment.host_anchor(), value, included, sent)
        return self._for_rule(
          fragment, broadcast.version, merge, state, included
        )
      is_same = fragment.anchor and all(
        np.array_equal(x, value[k]) for k, x in fragment.host_anchor().items()
      )
      staged = self.staged(fragment, broadcast, included, value, sent)
      return staged._replace(rule_state=state if is_same else None)

    return finish

  def _for_rule(
    self,
    fragment: Fragment,
    version: m.Version,
    merge: Merged,
    state: RuleState,
    included: Capture | None,
  ) -> Staged:
    while self._unfetched:
      self._unfetched.popleft().get()  # This frees the devices of that state.
    operand = self._operand(fragment.number, merge, state)
    anchor = self.as_anchor(fragment.number, on_host(merge.new))
    memory = included.memory if included else None
    return Staged(
      version, RULE, anchor, operand, memory, rule_state=state, merge=merge
    )

  def _operand(self, fragment: int, merge: Merged, state: RuleState) -> Held:
    values = rule_boundary.flat(merge=merge) | state.get()
    shardings = {
      k: x.sharding for k, x in self._ruled.operands[fragment].items()
    }
    ticket = self.peers.give(values, shardings, fragment)
    return Held(self._ruled.hold(fragment, values), ticket)

  def adopt(self, params: PyTree, fragment: Fragment, staged: Staged) -> PyTree:
    state = fragment.rule_state
    if staged.merge and state and state is not staged.rule_state:
      self.release(staged.operand)  # The island was reset in between.
      staged = staged._replace(
        operand=self._operand(fragment.number, staged.merge, state)
      )
    params = super().adopt(params, fragment, staged)
    if staged.rule_state is None:
      self._restart(fragment, staged.value)
    elif staged.merge and params is not None:
      ticket = self.peers.order(group.KEEP_RULE_STATE)
      fragment.rule_state = RuleState(
        functools.partial(self._fetched, ticket, self._ruled.take_result())
      )
      self._unfetched.append(fragment.rule_state)
    return params

  def _fetched(self, ticket: int, result: Device) -> Host:
    state = self.peers.take(ticket, result)
    if not state.pop(rule_boundary.HAS_WORKED):
      self._warn('receive', 'the island took the global value and a new state')
    return state

  def revert(
    self, params: PyTree, fragment: Fragment, is_training: bool
  ) -> PyTree:
    if is_training:  # The state may stem from rejected steps.
      self._restart(fragment, fragment.anchor)
    return super().revert(params, fragment, is_training)

  def repeat_merge(self, params: PyTree, fragment: Fragment) -> PyTree:
    return params  # Only the built-in adoption is repeated.


def _merged(
  anchor: Host, value: Host, included: Capture | None, sent: Anchor | None
) -> Merged:
  if included is None or included.sent is None:
    zeros = {k: np.zeros(x.shape, np.float32) for k, x in value.items()}
    return Merged._make((anchor, value, np.array(False), zeros, zeros))
  sent = sent or codec_programs.decode(included.sent)
  return Merged._make(
    (anchor, value, np.array(True), included.delta, on_host(sent))
  )
