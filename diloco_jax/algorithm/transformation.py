"""The DiLoCo family as one Optax transformation. Read this to learn the method.

M islands each train their own copy θ_m of a global model Θ. The parameters are
divided into P fragments, and every H / P steps one fragment is merged:

  1. Inner step        θ_m ← θ_m + InnerOpt(∇L(θ_m))       on every step
  2. Pseudo-gradient   Δ_m = Θ - θ_m
  3. Weight            w_m = tokens_m² / steps_m, or 0 for an absent island
  4. Merge             Δ   = Merge(Δ_1, ..., Δ_M; w)
  5. Outer step        Θ'  = Θ + OuterOpt(Δ)
  6. Adoption          θ_m ← Adopt(θ_m, Θ')                τ steps later

DiLoCo (arXiv 2311.08105) has P = 1 and τ = 0. Streaming DiLoCo (arXiv 2501.18512)
adds fragments and the overlap τ. Decoupled DiLoCo (arXiv 2604.21428, section 3.2)
merges whichever islands are present, with these weights and with RDA.

Here all islands are one JAX program, so failures can be simulated but not
survived. `diloco_jax.run` and `diloco-jax train` run them as separate programs.
"""

import dataclasses
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
import optax

from diloco_jax.algorithm import adopt as adopt_lib
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import fragments as fragments_lib
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import outer as outer_lib
from diloco_jax.algorithm import outer_state
from diloco_jax.algorithm.island_axis import Tensors
from diloco_jax.algorithm.pseudogradient import token_weight
from diloco_jax.protocol.settings import ADOPTIONS
from diloco_jax.pytrees import PyTree


class FragmentState(NamedTuple):
  """What is kept of one fragment besides its global value."""

  outer: optax.OptState
  work: jax.Array  # [M, 2] tokens and steps that are not merged yet.
  arrival: jax.Array  # The step at which islands adopt the last merge, or 0.
  shift: Tensors  # Θ' - Θ + Δ_m, while islands wait to rebase on it.


class DilocoState(NamedTuple):
  """The state of `diloco`, whose `global_params` are the trained model."""

  step: jax.Array
  global_params: PyTree  # Θ in float32, without an island axis.
  inner: optax.OptState  # With an island axis.
  fragments: tuple[FragmentState, ...]
  skipped: jax.Array  # [M] inner steps that were not finite.


# The global value of a fragment, the islands' values of it, and its state.
_Fragment = tuple[Tensors, Tensors, FragmentState]


def diloco(
  inner: optax.GradientTransformation,
  outer: optax.GradientTransformation,
  period: int,
  *,
  fragments: int = 1,
  overlap: int = 0,
  merge: str | outer_lib.MergeFn = 'mean',
  adopt: str = 'overwrite',
  alpha: float = 0.0,
  upload: str | compress.Codec = 'f32',
) -> optax.GradientTransformationExtraArgs:
  """Returns DiLoCo for parameters and gradients with a leading island axis.

  The global model, `state.global_params`, starts as the first island's. `update`
  takes these optional arguments, and passes any others to the inner optimizer:

  - `active`: [M] booleans, the islands that take this step.
  - `present`: [M] booleans, the islands that contribute if this step has a merge.
    The others still receive its result.
  - `tokens`: [M] tokens in each island's batch. By default, they are equal.
  - `drain`: Whether to merge every fragment now, as at the end of a run.

  Args:
    inner: The optimizer of each island.
    outer: The optimizer of the global model, with a state for each fragment.
    period: H, the steps between two merges of a fragment.
    fragments: P, a divisor of the period.
    overlap: τ, the steps from a merge until the islands adopt it.
    merge: 'mean', 'rda', 'rda_whole', 'isotropic', or a function of a list of
      pseudo-gradients and their weights.
    adopt: 'overwrite', 'blend' or 'rebase'.
    alpha: The share of the local value that 'blend' keeps.
    upload: The codec whose rounding errors the pseudo-gradients get.

  Raises:
    ValueError: The settings do not fit together.

  Example:
    Two islands step to -1 and -3, and the global model moves to their mean.

    >>> tx = algorithm.diloco(optax.sgd(1.0), optax.sgd(1.0), period=1)
    >>> params, grads = jnp.zeros(2), jnp.array([1.0, 3.0])
    >>> updates, state = tx.update(grads, tx.init(params), params)
    >>> print(state.global_params, optax.apply_updates(params, updates))
    -2.0 [-2. -2.]
  """
  if not 1 <= fragments <= period or period % fragments:
    raise ValueError('fragments must divide period')
  if not 0 <= overlap < period:
    raise ValueError('overlap must be between 0 and period - 1')
  if not callable(merge) and merge not in outer_lib.MERGE_RULES:
    raise ValueError(f'merge must be a function or in {outer_lib.MERGE_RULES}')
  if adopt not in ADOPTIONS:
    raise ValueError(f'adopt must be one of {ADOPTIONS}')
  if not 0 <= alpha <= (adopt == 'blend'):
    raise ValueError("alpha needs adopt='blend' and lies in [0, 1]")
  if compress.has_state(upload):
    raise ValueError('upload must be a codec without state')
  adopt = 'overwrite' if adopt == 'blend' and not alpha else adopt
  optimizers = optax.with_extra_args_support(inner), outer_state.counted(outer)
  method = _Method(
    *optimizers, period, fragments, overlap, merge, adopt, alpha, upload
  )
  return optax.GradientTransformationExtraArgs(method.init, method.update)


@dataclasses.dataclass(frozen=True)
class _Method:
  """The arguments of `diloco`, and the six steps."""

  inner: optax.GradientTransformationExtraArgs
  outer: optax.GradientTransformation
  period: int
  fragments: int
  overlap: int
  merge: str | outer_lib.MergeFn
  adopt: str
  alpha: float
  upload: str | compress.Codec

  def _partition(self, theta: Tensors) -> fragments_lib.Partition:
    whole = self.merge == 'isotropic'
    return fragments_lib.partition(
      theta, self.fragments, split=True, whole_matrices=whole
    )

  def init(self, params: PyTree) -> DilocoState:
    count, params = island_axis.size(params), island_axis.widened(params)
    theta = island_axis.first(params)
    layout, states = self._partition(island_axis.named(theta)), []
    zero, work = jnp.int32(0), jnp.zeros((count, 2), jnp.float32)
    waits = self.adopt == 'rebase' and self.overlap
    for p in range(self.fragments):
      outer = self.outer.init(layout.take(island_axis.named(theta), p))
      shift = island_axis.take(layout, island_axis.named(params), p)
      states.append(FragmentState(outer, work, zero, shift if waits else {}))
    inner = jax.vmap(self.inner.init)(params)
    state = zero, theta, inner, tuple(states), jnp.zeros(count, jnp.int32)
    # Each array needs its own buffer, so that all of them can be donated.
    return DilocoState(*jax.tree.map(jnp.copy, state))

  def update(
    self,
    grads: PyTree,
    state: DilocoState,
    params: PyTree = None,
    *,
    active: ArrayLike | None = None,
    present: ArrayLike | None = None,
    tokens: ArrayLike | None = None,
    drain: ArrayLike = False,
    **extra: PyTree,
  ) -> tuple[PyTree, DilocoState]:
    count = island_axis.size(params, grads, state.global_params)
    step = state.step + 1
    is_masked = any(x is not None for x in (active, present, tokens))
    is_active = island_axis.vector('active', active, count) > 0
    is_present = island_axis.vector('present', present, count) > 0
    tokens = island_axis.vector('tokens', tokens, count)
    work = jnp.stack([tokens, jnp.ones_like(tokens)], 1)

    # 1. The inner step. Updates are added, so a NaN could never be undone.
    value = {'value': extra.pop('value')} if 'value' in extra else {}
    inner_step = jax.vmap(functools.partial(self.inner.update, **extra))
    grads, before = island_axis.widened((grads, params))
    updates, inner = inner_step(grads, state.inner, before, **value)
    local = optax.apply_updates(before, updates)
    takes_step = is_active & island_axis.are_finite((grads, local))
    local, inner = island_axis.where(
      takes_step, (local, inner), (before, state.inner)
    )
    work = island_axis.where(takes_step, work)

    theta, local = map(island_axis.named, (state.global_params, local))
    layout, states = self._partition(theta), []
    for p, old in enumerate(state.fragments):
      own = island_axis.take(layout, local, p)
      x = layout.take(theta, p), own, old._replace(work=old.work + work)
      if self.overlap:
        arrives = (old.arrival == step) | (drain & (old.arrival > 0))
        x = jax.lax.cond(arrives, self._adopt, lambda x: x, x)
      # The fragments take turns, and a round without weight changes nothing.
      offset = (p + 1) * self.period // self.fragments
      is_due = drain | ((step - offset) % self.period == 0)
      has_work = jnp.any(is_present & (x[2].work[:, 0] > 0))
      like = island_axis.take(layout, island_axis.named(params), p)
      merge = functools.partial(
        self._merge, layout, like, is_present, is_masked, step
      )
      x = jax.lax.cond(is_due & has_work, merge, lambda x: x, x)
      theta = layout.put(theta, p, x[0])
      local = island_axis.put(layout, local, p, x[1])
      states.append(x[2])
    theta = island_axis.unnamed(theta, state.global_params)
    skipped = state.skipped + (is_active & ~takes_step)
    state = DilocoState(step, theta, inner, tuple(states), skipped)
    return optax.tree.sub(island_axis.unnamed(local, params), before), state

  def _merge(
    self,
    layout: fragments_lib.Partition,
    like: Tensors,  # The islands' own arrays, for their dtypes.
    present: jax.Array,
    is_masked: bool,
    step: jax.Array,
    fragment: _Fragment,
  ) -> _Fragment:
    theta, local, state = fragment
    # 2. Δ_m = Θ - θ_m, where Θ is rounded as the islands have received it.
    anchor = island_axis.widened(adopt_lib.adopt_overwrite(like, theta))
    deltas = {k: anchor[k][None] - local[k] for k in theta}
    deltas = jax.vmap(
      lambda x: compress.decode(compress.encode(x, self.upload))
    )(deltas)

    # 3. w_m = tokens_m² / steps_m.
    weights = jnp.where(present, token_weight(*state.work.T), 0)
    deltas = island_axis.where(weights > 0, deltas)

    # 4. The mean is Δ = Σ w_m Δ_m, with Σ w_m = 1. RDA averages the norms and the
    # directions separately: Δ = (Σ w_m |Δ_m|) φ(Σ w_m φ(Δ_m)), with φ(x) = x / |x|.
    if callable(self.merge):
      merged = island_axis.apply_rule(self.merge, deltas, weights, is_masked)
    else:
      merged = island_axis.merge(self.merge, deltas, weights, layout)

    # 5. With Nesterov momentum, b ← μ b + Δ and Θ' = Θ - η (Δ + μ b).
    change, outer = self.outer.update(merged, state.outer, theta)
    theta = optax.apply_updates(theta, change)

    work = island_axis.where(weights == 0, state.work)
    state = FragmentState(outer, work, step + self.overlap, {})
    if self.adopt == 'rebase':
      state = state._replace(
        shift={k: (theta[k] - anchor[k])[None] + deltas[k] for k in theta}
      )
    if not self.overlap:
      _, local, state = self._adopt((theta, local, state))
      state = state._replace(shift={})
    return theta, local, state

  def _adopt(self, fragment: _Fragment) -> _Fragment:
    theta, local, state = fragment
    if self.adopt == 'rebase':
      # 6. θ_m ← Θ' + (θ_m - Θ) + Δ_m keeps every step that Θ' does not contain.
      local = optax.tree.add(local, state.shift)
    else:
      # 6. θ_m ← α θ_m + (1 - α) Θ'. Overwriting has α = 0, and loses those steps.
      blend = jax.vmap(adopt_lib.adopt_blend, (0, None, None))
      local = blend(local, theta, self.alpha)
      state = state._replace(work=state.work * (self.adopt == 'blend'))
    return theta, local, state._replace(arrival=jnp.int32(0))
