"""What an island sends of one fragment, and what it does with a merge.

These pure functions are the only arithmetic of an island's exchange. The island rule
decides what they compute, and `island_rules` has the built-in ones.
"""

import dataclasses
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
import optax

from diloco_jax.algorithm import checked_rule
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import island_rules
from diloco_jax.algorithm import uploads
from diloco_jax.algorithm.adopt import adopt_overwrite
from diloco_jax.algorithm.checked_rule import CheckedRule
from diloco_jax.algorithm.island_axis import Tensors
from diloco_jax.algorithm.island_rules import IslandRule
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.pytrees import PyTree


def pseudo_gradient(anchor: Tensors, local: Tensors) -> Tensors:
  """Returns Δ = Θ - θ in float32. `local` may have a leading axis of islands."""
  wide = island_axis.widened(local)
  return {k: jnp.broadcast_to(anchor[k], x.shape) - x for k, x in wide.items()}


class Sent(NamedTuple):
  """A contribution.

  Attributes:
    encoded: Its message.
    delta: Its pseudo-gradient, or nothing if the rule does not read that.
    codec_state: The codec's state if the contribution is merged.
    is_finite: Whether the message was finite before it was encoded.
  """

  encoded: compress.Encoded
  delta: Tensors
  codec_state: Tensors
  is_finite: jax.Array


@dataclasses.dataclass(frozen=True)
class Arithmetic:
  """An island rule with its codec.

  Attributes:
    adopt: The built-in adoption: 'overwrite', 'blend' or 'rebase'.
    alpha: The share of the local value that a blend keeps.
    upload: The codec of the messages.
    error_decay: The decay of built-in error feedback, or None without that.
    own_rule: The user's rule, if any.
    islands: The number of islands at the start of the run.
    selection: What the island uploads. It takes the global value of the rest.
  """

  adopt: str
  alpha: float = 0.0
  upload: str | compress.Codec = 'f32'
  error_decay: float | None = None
  own_rule: IslandRule | None = None
  islands: int = 1
  selection: uploads.Selection = uploads.EVERYTHING

  @functools.cached_property
  def rule(self) -> CheckedRule:
    rule = self.own_rule or IslandRule()
    if self.error_decay is not None:
      rule = island_rules.error_feedback(self.error_decay, self.adopt)
    return CheckedRule(rule, self.adopt, self.alpha, self.islands)

  @property
  def reads_delta(self) -> bool:
    return self.own_rule is not None or self.error_decay is not None

  def send(
    self,
    anchor: Tensors,
    local: Tensors,
    state: PyTree,
    codec_state: Tensors,
    island: ArrayLike = 0,
  ) -> Sent:
    delta = uploads.masked(self.selection.masks, pseudo_gradient(anchor, local))
    message = self.selection.packed(self.rule.send(delta, state, island))
    encoded, after = compress.encode_with_state(
      message, self.upload, codec_state, island
    )
    is_finite = checked_rule.are_finite(message)
    return Sent(encoded, delta if self.reads_delta else {}, after, is_finite)

  def receive(
    self,
    local: Tensors,
    anchor: Tensors,
    new: Tensors,
    state: PyTree,
    included: Sent | None,
    island: ArrayLike = 0,
  ) -> tuple[Tensors, PyTree, jax.Array | None]:
    """Adopts the global value `new`, which may include a contribution.

    Returns:
      The island's value in its own dtypes, the rule's next state, and for a user's
      rule whether it has returned finite values.
    """
    zeros = optax.tree.zeros_like(new)
    merge = Merged(anchor, new, jnp.bool_(False), zeros, zeros)
    if included is not None:
      sent = self.selection.unpacked(compress.decode(included.encoded))
      merge = Merged(anchor, new, jnp.bool_(True), included.delta, sent)
    wide, has_worked = island_axis.widened(local), None
    if self.own_rule is None:
      wide, state = self.rule.receive(wide, merge, state)
    else:
      wide, state, has_worked = self.rule.receive_finite(
        wide, merge, state, island
      )
    wide = uploads.masked(self.selection.masks, wide, new)
    return adopt_overwrite(local, wide), state, has_worked


def unsent(residual: Tensors, anchor: Tensors, new: Tensors) -> Tensors:
  """Drops the residual of each parameter that differs between two versions.

  An island that has missed merges cannot know which of its contributions they
  include, but nobody has sent a parameter that has not changed.
  """
  return {k: jnp.where(anchor[k] == new[k], x, 0) for k, x in residual.items()}
