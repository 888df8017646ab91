"""SPES: each island trains and uploads only its own experts (arXiv 2602.11543).

  diloco-jax train --config=quickstart --config.method=spes --config.model.experts=8

  Every H steps:  Θ ← mean θ_m,  and each expert e takes its owner's value
  Every T steps:  Θ_e ← Θ_e + α (mean Θ_j - Θ_e),  over its K most similar experts j

Similarity is the cosine of the gate matrices within a layer, and α falls linearly to
zero. Island m owns the experts m, m + M and so on of each tensor in `experts`, whose
first axis must count them.

Departures from the authors' code: an island computes the gradients and moments of all
experts, so it saves traffic but no memory, and can take a peer's optimizer state. The
gradient's norm for clipping includes them. The mean is weighted by tokens, and an
expert keeps its value while its owner is away.
"""

import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors

ROLES = ('gate', 'up', 'down')


def is_expert(path: str) -> bool:
  return any(f'/{path}'.endswith(f'/experts/{x}') for x in ROLES)


def own_experts(path: str, island: int, islands: int) -> bool | slice:
  return slice(island, None, islands) if is_expert(path) else True


def freeze_others(
  updates: optax.Updates,
  state: object,
  params: object,
  *,
  island: int,
  islands: int,
) -> tuple[optax.Updates, object]:
  def keep(path: str, x: jax.Array) -> jax.Array:
    is_own = jnp.arange(len(x)) % islands == island
    return jnp.where(is_own[:, None, None], x, 0) if is_expert(path) else x

  leaves, structure = jax.tree.flatten(updates)
  paths = [x.removesuffix('/value') for x in algorithm.leaf_names(updates)]
  if not any(map(is_expert, paths)):
    raise ValueError('SPES finds no experts/gate; set model.experts')
  kept = [
    keep(k, x) if x.ndim else x for k, x in zip(paths, leaves, strict=True)
  ]
  return jax.tree.unflatten(structure, kept), state


def towards_similar(model: Tensors, path: str, neighbors: int) -> jax.Array:
  gates = model[path.rpartition('/')[0] + '/gate']
  units = gates.reshape(len(gates), -1)
  units /= jnp.linalg.norm(units, axis=1, keepdims=True) + 1e-8
  cosines = jnp.where(jnp.eye(len(units), dtype=bool), -2, units @ units.T)
  _, nearest = jax.lax.top_k(cosines, max(1, min(neighbors, len(units) - 1)))
  shares = jax.nn.one_hot(nearest, len(units)).mean(1)
  return jnp.tensordot(shares, model[path], 1) - model[path]


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  alpha: float = 0.01,
  alpha_steps: int = 10_000,
  blend_every: int = 500,
  neighbors: int = 4,
) -> common.Method:
  if min(alpha_steps, blend_every, neighbors) < 1:
    raise ValueError('alpha_steps, blend_every and neighbors must be positive')

  def outer(delta: Tensors, merges: jax.Array, params: Tensors) -> object:
    step, model = (merges + 1) * setup.period, optax.tree.sub(params, delta)
    is_due = step % blend_every < setup.period
    share = is_due * alpha * jnp.maximum(0, 1 - step / alpha_steps)
    change = optax.tree.scale(-1, delta)
    for path in filter(is_expert, delta):
      change[path] += share * towards_similar(model, path, neighbors)
    return change, merges + 1

  return common.Method(
    inner=common.clipped(
      common.adamw(setup, lr),
      optax.GradientTransformationExtraArgs(lambda _: (), freeze_others),
    ),
    outer=optax.GradientTransformation(lambda _: jnp.int32(0), outer),
    period=setup.period,
    messages=setup.merges,
    upload_filter=own_experts,
    settings={'sync.fragments': 1},  # An expert's tensors must merge together.
  )
