"""Builds the transformation that a config describes."""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import pseudogradient
from diloco_jax.algorithm import transformation
from diloco_jax.algorithm.island_axis import Tensors
from diloco_jax.algorithm.outer_state import CountedState
from diloco_jax.config import method as method_lib
from diloco_jax.config import one_program
from diloco_jax.config.schema import RunConfig
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.method import methods


class Merge(NamedTuple):
  """What is logged of a fragment's last merge."""

  work: jax.Array  # [M, 2] tokens and steps.
  norms: jax.Array  # [M] norms of the pseudo-gradients.
  agreement: jax.Array  # The squared norm of the sum of their directions.


class OuterState(NamedTuple):
  """What a syncer would hold of one fragment."""

  optimizer: CountedState
  unsent: Tensors  # The global model less the value that islands have received.
  last: Merge
  codec: Tensors | None = None  # The state of the broadcasts' codec.


def _measured(deltas: Tensors, work: jax.Array) -> Merge:
  norms = jax.vmap(optax.tree.norm)(deltas)
  total = pseudogradient.stacked_sum(
    deltas, 1 / jnp.where(norms > 0, norms, jnp.inf)
  )
  return Merge(work, norms, optax.tree.norm(total, squared=True))


def _as_on_syncer(
  tx: optax.GradientTransformation,
  download: str | algorithm.Codec,
  islands: int,
) -> optax.GradientTransformationExtraArgs:
  """Adds the rounding of broadcasts and the statistics to an outer optimizer.

  The transformation's `global_params` are then what the islands have received.
  """
  is_exact = download == 'f32'

  def init(params: PyTree) -> OuterState:
    unsent = {} if is_exact else optax.tree.zeros_like(params)
    last = Merge(
      *(jnp.zeros(x, jnp.float32) for x in ((islands, 2), islands, ()))
    )
    state: PyTree = tx.init(params)
    return OuterState(
      state, unsent, last, compress.initial_state(params, download)
    )

  def update(
    updates: PyTree, state: PyTree, params: PyTree = None, **merge: PyTree
  ) -> tuple[PyTree, OuterState]:
    theta = params if is_exact else optax.tree.add(params, state.unsent)
    optimizer: PyTree
    sent, optimizer = tx.update(updates, state.optimizer, theta, **merge)
    unsent = {}
    codec = state.codec
    if not is_exact:
      theta = optax.apply_updates(theta, sent)
      if algorithm.quantizes(download):
        sent, codec = compress.rounded_with_state(
          optax.tree.sub(theta, params), download, codec
        )
      else:
        sent = optax.tree.sub(compress.rounded(theta, download), params)
      unsent = optax.tree.sub(theta, optax.apply_updates(params, sent))
    return sent, OuterState(
      optimizer, unsent, _measured(merge['deltas'], merge['work']), codec
    )

  return optax.GradientTransformationExtraArgs(init, update)


def make(
  run: RunConfig, inner: optax.GradientTransformation, *, measures: bool = True
) -> transformation.Method:
  """Returns the method of a run whose fragments are settled. Raises UserError."""
  one_program.check(run)
  sync = run.sync
  outer = algorithm.counted(methods.outer_optimizer(run))
  if measures or sync.download != 'f32':
    outer = _as_on_syncer(outer, methods.download(run), run.island_count)
  rule = methods.island_rule(run)
  if sync.error_feedback:
    rule = algorithm.island_rules.error_feedback(sync.error_decay, sync.adopt)
  return transformation.Method(
    inner=optax.with_extra_args_support(inner),
    outer=optax.with_extra_args_support(outer),
    period=sync.period,
    fragments=sync.fragments,
    overlap=sync.overlap
    if 'sync.overlap' in run.given
    else min(sync.overlap, sync.period - 1),
    merge=methods.merge_rule(run),
    adopt=sync.adopt,
    alpha=sync.alpha if sync.adopt == 'blend' else 0.0,
    upload=methods.upload(run),
    relative_state=run.inner.relative_state,
    strategy=sync.strategy,
    split=sync.split,
    tensors=sync.tensors,
    island_rule=rule,
    upload_filter=methods.upload_filter(run),
    islands=run.island_count,
    steps=run.steps,
  )


def due(run: RunConfig) -> Sequence[bool] | None:
  """Returns whether a merge follows each step, if the run's method decides that."""
  return method_lib.made(run).due if run.method and not run.is_rigid else None


def global_model(
  layout: algorithm.Partition, state: algorithm.DilocoState
) -> PyTree:
  """Returns the global model without the rounding of its broadcasts."""
  tensors = island_axis.named(state.global_params)
  for p, fragment in enumerate(state.fragments):
    if unsent := getattr(fragment.outer, 'unsent', None):
      exact = optax.tree.add(layout.take(tensors, p), unsent)
      tensors = layout.put(tensors, p, exact)
  return island_axis.unnamed(tensors, state.global_params)
