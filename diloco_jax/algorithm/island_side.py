"""The islands' side of a merge in the transformation: steps 2 and 6.

`send` makes every island's message. `wait` keeps what the islands need until they
adopt the merge, and `receive` applies the island rule. A built-in adoption needs
at most one array per island meanwhile, and any other rule the whole merge.
"""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax.algorithm import checked_rule
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import uploads
from diloco_jax.algorithm.checked_rule import CheckedRule
from diloco_jax.algorithm.island_axis import Tensors
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.pytrees import PyTree

# All islands share the global values of a merge.
_AXES: PyTree = (0, Merged._make((None, None, 0, 0, 0)), 0, 0)


def _indices(tensors: Tensors) -> jax.Array:
  return jnp.arange(island_axis.size(tensors))


class Sent(NamedTuple):
  """The islands' contributions, each with an island axis.

  Attributes:
    delta: The pseudo-gradients.
    decoded: The messages, with the rounding errors of the codec.
    codec: The codec's next state.
    is_finite: Whether each message may be merged, or None if all may.
  """

  delta: Tensors
  decoded: Tensors
  codec: Tensors
  is_finite: jax.Array | None = None


@dataclasses.dataclass(frozen=True)
class BuiltIn:
  """An adoption without a state. It keeps only the shift of a rebase."""

  rule: CheckedRule
  upload: str | compress.Codec
  has_overlap: bool
  is_rebase: bool

  def init(self, theta: Tensors, local: Tensors) -> PyTree:
    del theta
    return local if self.is_rebase and self.has_overlap else {}

  def send(self, delta: Tensors, kept: PyTree, masks: uploads.Masks) -> Sent:
    def rounded(x: Tensors, island: jax.Array) -> Tensors:
      return compress.rounded_with_state(x, self.upload, {}, island)[0]

    del kept
    decoded = jax.vmap(rounded)(delta, _indices(delta))
    return Sent(delta, uploads.masked(masks, decoded), {})

  def wait(self, merge: Merged, sent: Sent, kept: PyTree) -> PyTree:
    del sent, kept
    if not self.is_rebase:
      return {}
    # Rebasing adds the same shift to any local value.
    zeros = optax.tree.zeros_like(merge.sent)
    return jax.vmap(self.rule.receive, _AXES)(
      zeros, merge, (), _indices(zeros)
    )[0]

  def receive(
    self, theta: Tensors, local: Tensors, kept: PyTree
  ) -> tuple[Tensors, PyTree]:
    if self.is_rebase:
      return optax.tree.add(local, kept), kept if self.has_overlap else {}
    # The other adoptions need only Θ'.
    merge = Merged({}, theta, jnp.bool_(False), {}, {})
    return jax.vmap(lambda x: self.rule.receive(x, merge, ())[0])(local), kept


class RuleState(NamedTuple):
  """What the islands keep of a fragment. Only `anchor` lacks an island axis.

  Attributes:
    rule: The state of the island rule.
    codec: The state of the codec.
    failures: How often the rule has returned NaN or infinity.
    anchor: The global value before the merge in flight.
    own: That merge's `included`, `delta` and `sent`.
  """

  rule: PyTree
  codec: Tensors
  failures: jax.Array
  anchor: Tensors
  own: PyTree


@dataclasses.dataclass(frozen=True)
class General:
  """Any island rule with any codec. It keeps a `RuleState`."""

  rule: CheckedRule
  upload: str | compress.Codec
  has_overlap: bool

  def init(self, theta: Tensors, local: Tensors) -> PyTree:
    jax.eval_shape(self.rule.rehearse, theta, theta, theta)
    count = island_axis.size(local)
    kept = RuleState(
      rule=jax.vmap(self.rule.init)(local, _indices(local)),
      codec=jax.vmap(lambda x, k: compress.initial_state(x, self.upload, k))(
        local, _indices(local)
      ),
      failures=jnp.zeros(count, jnp.int32),
      anchor=theta,
      own=(jnp.zeros(count, bool), local, local),
    )
    return self._between_steps(kept)

  def _between_steps(self, kept: RuleState) -> RuleState:
    return kept if self.has_overlap else kept._replace(anchor={}, own=())

  def send(self, delta: Tensors, kept: PyTree, masks: uploads.Masks) -> Sent:
    def of_one(
      delta: Tensors,
      state: PyTree,
      codec: Tensors,
      own: uploads.Masks,
      island: jax.Array,
    ) -> Sent:
      message = uploads.masked(own, self.rule.send(delta, state, island))
      decoded, codec = compress.rounded_with_state(
        message, self.upload, codec, island
      )
      decoded = uploads.masked(own, decoded)
      # A codec may hide a NaN, and it may cause one.
      is_finite = checked_rule.are_finite(message) & checked_rule.are_finite(
        decoded
      )
      return Sent(delta, decoded, codec, is_finite)

    return jax.vmap(of_one)(
      delta, kept.rule, kept.codec, masks, _indices(delta)
    )

  def wait(self, merge: Merged, sent: Sent, kept: PyTree) -> PyTree:
    return kept._replace(
      codec=island_axis.where(merge.included, sent.codec, kept.codec),
      anchor=merge.anchor,
      own=(merge.included, merge.delta, merge.sent),
    )

  def receive(
    self, theta: Tensors, local: Tensors, kept: PyTree
  ) -> tuple[Tensors, PyTree]:
    merge = Merged(kept.anchor, theta, *kept.own)
    receive = jax.vmap(self.rule.receive_finite, _AXES)
    local, state, has_worked = receive(local, merge, kept.rule, _indices(local))
    kept = kept._replace(rule=state, failures=kept.failures + ~has_worked)
    return local, self._between_steps(kept)
