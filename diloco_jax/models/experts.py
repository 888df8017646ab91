"""Mixture of experts: each token goes through a few of many gated MLPs.

Shapes in names: B batch, L positions, D width, E experts, F their width,
K experts that a token uses, C tokens of a sequence that an expert takes.
"""

import math

from flax import nnx
import jax
import jax.numpy as jnp

from diloco_jax.models import placement
from diloco_jax.models.options import ROUTING_SCOPE
from diloco_jax.models.options import ModelOptions


def matrices(key: jax.Array, *shape: int, scale: float = 1.0) -> nnx.Param:
  """Draws a matrix or a stack of them, with a deviation of scale / sqrt(rows)."""
  deviation = scale / shape[-2] ** 0.5
  return nnx.Param(deviation * jax.random.normal(key, shape, jnp.float32))


def queue(chosen_BxLxK: jax.Array, experts: int) -> jax.Array:
  """The place of every choice in its expert's queue, [B, L, K].

  Earlier positions come first, so that no token depends on a later one.
  """
  batch, length, used = chosen_BxLxK.shape
  flat = jax.nn.one_hot(
    chosen_BxLxK.reshape(batch, length * used), experts, dtype=jnp.int32
  )
  places = jnp.sum((jnp.cumsum(flat, axis=1) - 1) * flat, axis=-1)
  return places.reshape(batch, length, used)


class _ByIndex:
  """Copies each token to its places in the experts' buffers, and back."""

  def __init__(self, chosen_BxLxK: jax.Array, experts: int, room: int):
    self._shape = experts, room
    batch, length, used = chosen_BxLxK.shape
    places_BxLxK = queue(chosen_BxLxK, experts)
    # Dropped choices point out of bounds. They are distinct too, so that neither
    # the scatter nor the gradient of the gather needs atomic additions.
    dropped = experts * room + jnp.arange(length * used).reshape(
      1, length, used
    )
    self._slots = jnp.where(
      places_BxLxK < room, chosen_BxLxK * room + places_BxLxK, dropped
    ).reshape(batch, length * used)

  def send(self, x_BxLxD: jax.Array) -> jax.Array:
    """Returns the experts' inputs [B, E, C, D], with zeros in free places."""

    def of_sequence(x_LxD: jax.Array, slots: jax.Array) -> jax.Array:
      copies = jnp.repeat(x_LxD, len(slots) // len(x_LxD), axis=0)
      empty = jnp.zeros((math.prod(self._shape), x_LxD.shape[1]), x_LxD.dtype)
      filled = empty.at[slots].set(copies, mode='drop', unique_indices=True)
      return filled.reshape(*self._shape, -1)

    return jax.vmap(of_sequence)(x_BxLxD, self._slots)

  def combine(
    self, made_BxExCxD: jax.Array, weights_BxLxK: jax.Array
  ) -> jax.Array:
    """Returns the weighted sum of each token's outputs [B, L, D]."""

    def of_sequence(made_ExCxD: jax.Array, slots: jax.Array) -> jax.Array:
      rows = made_ExCxD.reshape(math.prod(self._shape), -1)
      return rows.at[slots].get(mode='fill', fill_value=0, unique_indices=True)

    made = jax.vmap(of_sequence)(made_BxExCxD, self._slots)
    made_BxLxKxD = placement.rows(made.reshape(*weights_BxLxK.shape, -1))
    weighted = weights_BxLxK[..., None].astype(jnp.float32) * made_BxLxKxD
    return jnp.sum(weighted, axis=2).astype(made.dtype)


class _ByProducts:
  """Like `_ByIndex` with one-hot matrices, since gathers may be slow on a TPU."""

  def __init__(self, chosen_BxLxK: jax.Array, experts: int, room: int):
    # A place beyond the room is no column of the one-hot matrix: all zeros.
    places_BxLxK = queue(chosen_BxLxK, experts)
    self._places = jax.nn.one_hot(places_BxLxK, room, dtype=bool)
    self._experts = jax.nn.one_hot(chosen_BxLxK, experts, dtype=bool)

  def _matrix(self, weights_BxLxK: jax.Array) -> jax.Array:
    experts_BxLxKxE = weights_BxLxK[..., None] * self._experts
    places_BxLxKxC = self._places.astype(weights_BxLxK.dtype)
    return placement.rows(
      jnp.einsum('blke,blkc->blec', experts_BxLxKxE, places_BxLxKxC)
    )

  def send(self, x_BxLxD: jax.Array) -> jax.Array:
    ones_BxLxK = jnp.ones(self._experts.shape[:3], x_BxLxD.dtype)
    return jnp.einsum('blec,bld->becd', self._matrix(ones_BxLxK), x_BxLxD)

  def combine(
    self, made_BxExCxD: jax.Array, weights_BxLxK: jax.Array
  ) -> jax.Array:
    back_BxLxExC = self._matrix(weights_BxLxK)
    return jnp.einsum('blec,becd->bld', back_BxLxExC, made_BxExCxD)


class Experts(nnx.Module):
  """sum over k of weight_k down_k(silu(gate_k x) * up_k x).

  An expert takes at most C = capacity K L / E tokens of a sequence; for those
  that come later it adds nothing.

  Reference: GShard (arXiv 2006.16668), Switch Transformer (2101.03961, the
  load-balance loss).
  """

  def __init__(self, options: ModelOptions, rngs: nnx.Rngs):
    width, inner, experts = options.width, options.mlp_width, options.experts
    down_scale = (2 * options.depth) ** -0.5
    self.used = options.experts_used
    self.capacity = options.capacity
    self.router = nnx.Param(
      width**-0.5
      * jax.random.normal(rngs.params(), (width, experts), jnp.float32)
    )
    self.gate = matrices(rngs.params(), experts, width, inner)
    self.up = matrices(rngs.params(), experts, width, inner)
    self.down = matrices(rngs.params(), experts, inner, width, scale=down_scale)

  def __call__(self, x_BxLxD: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The output [B, L, D], and the load-balance loss, a scalar.

    The loss is E sum_e f_e p_e, where f_e is the share of choices that fell on
    expert e and p_e its mean probability: 1 where all are used alike.
    """
    return self.with_drops(x_BxLxD)[:2]

  def with_drops(
    self, x_BxLxD: jax.Array
  ) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Like a call, and also returns the share of choices that found no room."""
    dtype = x_BxLxD.dtype
    experts = self.router.shape[1]
    logits = x_BxLxD.astype(jnp.float32) @ self.router[...].astype(jnp.float32)
    chances_BxLxE = jax.nn.softmax(logits, axis=-1)
    weights_BxLxK, chosen_BxLxK = jax.lax.top_k(chances_BxLxE, self.used)
    if self.used > 1:  # of one the task would never reach the router
      weights_BxLxK /= jnp.sum(weights_BxLxK, axis=-1, keepdims=True)
    shares_E = jnp.mean(jax.nn.one_hot(chosen_BxLxK, experts), axis=(0, 1, 2))
    balance = experts * jnp.sum(shares_E * jnp.mean(chances_BxLxE, axis=(0, 1)))

    length = x_BxLxD.shape[1]
    room = math.ceil(self.capacity * self.used * length / experts)
    routing = (_ByProducts if placement.is_on_tpu() else _ByIndex)(
      chosen_BxLxK, experts, min(room, length)
    )
    with jax.named_scope(ROUTING_SCOPE):
      taken_BxExCxD = placement.rows(routing.send(x_BxLxD))
    taken_ExBxCxD = placement.by_expert(taken_BxExCxD.swapaxes(0, 1))
    gate = jnp.einsum(
      'ebcd,edf->ebcf', taken_ExBxCxD, self._cast('gate', dtype)
    )
    # XLA would otherwise join both products, and so copy the experts' weights.
    taken_ExBxCxD = jax.lax.optimization_barrier(taken_ExBxCxD)
    up = jnp.einsum('ebcd,edf->ebcf', taken_ExBxCxD, self._cast('up', dtype))
    made_ExBxCxD = placement.by_expert(
      jnp.einsum(
        'ebcf,efd->ebcd', jax.nn.silu(gate) * up, self._cast('down', dtype)
      )
    )
    made_BxExCxD = placement.rows(made_ExBxCxD.swapaxes(0, 1))
    with jax.named_scope(ROUTING_SCOPE):
      y_BxLxD = routing.combine(made_BxExCxD, weights_BxLxK.astype(dtype))
    counts_BxE = jnp.sum(jax.nn.one_hot(chosen_BxLxK, experts), axis=(1, 2))
    dropped = jnp.sum(jnp.maximum(counts_BxE - room, 0)) / chosen_BxLxK.size
    return y_BxLxD, balance, dropped

  def _cast(self, name: str, dtype: jnp.dtype) -> jax.Array:
    return getattr(self, name)[...].astype(dtype)
