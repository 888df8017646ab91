"""One inner step as a compiled program, which knows nothing of DiLoCo.

The *carry* is what the program donates and returns: the parameters, the optimizer
state and the model state. A step holds none of it, so the islands of a simulated run
all call one step with their own states. Only the training thread calls it.
"""

from collections.abc import Callable
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax.algorithm import hoisting
from diloco_jax.host import allocator
from diloco_jax.host import xla
from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import scalars
from diloco_jax.training import gradient_limit
from diloco_jax.training import microbatches
from diloco_jax.training import optimizer_state
from diloco_jax.training import sharding
from diloco_jax.training import validation
from diloco_jax.training.placed_model import Metrics
from diloco_jax.training.placed_model import PlacedModel
from diloco_jax.training.placed_model import with_shardings
from diloco_jax.training.placed_model import with_task_metrics
from diloco_jax.training.scheduled_optimizer import ScheduledOptimizer
from diloco_jax.training.train_state import TrainState

DEBUG_ADVICE = 'debug the loss with launch.runtime=virtual'


def _shapes(batch: PyTree) -> PyTree:
  """Returns the shapes of a batch, with the dtypes that they have on a device."""
  return jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(
      x.shape, jax.dtypes.canonicalize_dtype(x.dtype)
    ),
    batch,
  )


class Stepped(NamedTuple):
  """The result of a step. The next one donates neither the loss nor the metrics.

  Attributes:
    params: The new parameters.
    state: The new state.
    loss: A float32 scalar, which is NaN exactly if the update was skipped.
    metrics: The task's, `grad_norm` before clipping, and `learning_rate` if known.
  """

  params: PyTree
  state: TrainState
  loss: jax.Array
  metrics: Metrics


class TrainStep:
  """Maps parameters, a `TrainState` and a batch to the next parameters and state.

  Attributes:
    blank: The state of step 0, without its optimizer state and model state.
    batch_shapes: The shapes of the batch that it is compiled for, or None.
    compiled: Its program, or None before `compile`.
  """

  def __init__(self, model: PlacedModel, optimizer: ScheduledOptimizer) -> None:
    self.model, self.optimizer = model, optimizer
    key = jax.random.fold_in(jax.random.key(model.seed), 1)
    self.blank = TrainState(key=np.asarray(jax.random.key_data(key)))
    self.batch_shapes: PyTree = None
    self._accepted_layout: object = (
      None  # It spares most batches the full check.
    )
    self.compiled: jax.stages.Compiled | None = None
    self._accumulate = optimizer.options.accumulate
    self._counts = microbatches.TokenCounts(model.task, self._accumulate)
    self._has_run = False
    self._jitted = self._jit_step()
    self._step: Callable[..., PyTree] = self._jitted

  def limit_gradients(self) -> None:
    """Protects a built-in optimizer without clipping. Call it before `compile`."""
    if self.optimizer.is_built_in and not self.optimizer.options.clip:
      self.blank = self.blank._replace(
        gradient_history=gradient_limit.History()
      )

  def __call__(
    self, params: PyTree, state: TrainState, batch: PyTree
  ) -> Stepped:
    """Dispatches one step without waiting, and donates `params` and `state`.

    If the loss or the gradient is not finite, the carry keeps its values.

    Raises:
      UserError: The batch is not like the one that the step is compiled for.
    """
    if self.model.mesh.size == 1 and sharding.is_on_host(batch):
      # The program moves it with less overhead than `place`.
      self._check(batch, state.step)
    else:
      batch = self.place(batch, state.step)
    position, fraction = self.optimizer.progress(state)
    index = self.optimizer.index(state)
    schedule = np.array([self.optimizer.rate(state), fraction], np.float32)
    step = functools.partial(
      self._step,
      (params, state.optimizer, state.model),
      self.model.frozen,
      batch,
      self._counts.of(batch),
      state.key,
      np.array([state.island, state.step, index, position], np.int32),
      np.concatenate([schedule, self._update.scalars]),
      state.gradient_history,
    )
    (params, optimizer, model), loss, metrics, history = xla.run_step(
      self.model.mesh, step, is_first=not self._has_run
    )
    self._has_run = True
    state = state._replace(
      optimizer=optimizer,
      model=model,
      step=state.step + 1,
      gradient_history=history,
    )
    return Stepped(params, state, loss, metrics)

  def place(self, batch: PyTree, step: int) -> PyTree:
    """Begins to move a batch to the devices. An error names this step."""
    self._check(batch, step)
    placed = sharding.place_batch(batch, self.model.batch_sharding)
    self._counts.remember(batch, placed)
    return placed

  def _check(self, batch: PyTree, step: int) -> None:
    if self.batch_shapes is None:
      return
    leaves, structure = jax.tree.flatten(batch)
    layout = structure, [(x.shape, x.dtype) for x in leaves]
    if layout != self._accepted_layout:
      validation.check_alike(_shapes(batch), self.batch_shapes, step)
      self._accepted_layout = layout

  @property
  def carry(self) -> tuple[PyTree, PyTree, PyTree]:
    """The sharded shapes of the parameters, the optimizer state and the model state."""
    model, optimizer = self.model, self.optimizer
    return (
      with_shardings(model.masters, model.param_shardings),
      with_shardings(optimizer.shapes, optimizer.shardings),
      with_shardings(model.state_shapes, model.state_shardings),
    )

  def compile(self, batch: PyTree) -> jax.stages.Compiled:
    """Compiles for such batches. Raises UserError if they or the loss do not fit."""
    self.expect(batch)
    compiled: jax.stages.Compiled = (
      self.trace(self.batch_shapes).lower().compile()
    )
    self.compiled = compiled
    self._step = self._debug if hoisting.is_debugging() else compiled
    # The first step must not wait for it.
    jax.block_until_ready(self.model.frozen)
    allocator.release()
    return compiled

  def _debug(self, *args: PyTree) -> PyTree:
    """Takes a step. After a NaN, it repeats each operation, also within scans."""
    try:
      return self._jitted(*args)
    except FloatingPointError as error:
      compiled_error = error
    with jax.disable_jit():
      self._jitted(*args)
    raise compiled_error

  def expect(self, batch: PyTree) -> None:
    """Notes the shapes of every batch. Raises UserError if they do not divide."""
    parts = sharding.batch_parts(self.model.mesh)
    validation.check_batch(batch, parts * self._accumulate)
    self.batch_shapes, self._accepted_layout = _shapes(batch), None

  def trace(self, batch: PyTree) -> jax.stages.Traced:
    """Returns the step as a program, for batches of these shapes."""
    counts = np.ones(self._accumulate, np.float32)
    return self._jit_step().trace(
      self.carry,
      self.model.frozen_shapes,
      batch,
      counts,
      self.blank.key,
      np.zeros(4, np.int32),
      np.zeros(2 + len(self._update.scalars), np.float32),
      self.blank.gradient_history,
    )

  @functools.cached_property
  def _update(self) -> hoisting.Hoisted:
    """The optimizer's update. A user's has its learning rate among its constants."""
    tx = self.optimizer.transformation(on_island=True)

    def update(
      grads: PyTree, state: PyTree, params: PyTree, known: dict[str, jax.Array]
    ) -> PyTree:
      return tx.update(grads, state, params, **known)

    if self.optimizer.is_built_in:
      return hoisting.unchanged(update)
    params, state, _ = self.carry
    known = dict.fromkeys(['rate', 'value', 'progress'], np.float32(0))
    counts = dict.fromkeys(['index', 'island'], np.int32(0))
    return hoisting.hoisted(update, params, state, params, known | counts)

  def _jit_step(self) -> jax.stages.Wrapped:
    carry = (
      self.model.param_shardings,
      self.optimizer.shardings,
      self.model.state_shardings,
    )
    whole = self.model.replicated
    return jax.jit(
      self._step_fn,
      in_shardings=(
        carry,
        self.model.frozen_shardings,
        self.model.batch_sharding,
        *[whole] * 5,
      ),
      out_shardings=(carry, whole, whole, whole),
      donate_argnums=() if hoisting.is_debugging() else 0,
      compiler_options=xla.step_options(self.model.mesh),
    )

  def _step_fn(
    self,
    carry: PyTree,
    frozen: PyTree,
    batch: PyTree,
    counts: jax.Array,
    key: jax.Array,
    place: jax.Array,
    schedule: jax.Array,
    history: gradient_limit.History | None,
  ) -> PyTree:
    params, _, state = carry
    # The position is negative if the schedules follow the island's own steps.
    (island, step, index, position), (rate, fraction) = place, schedule[:2]
    use = jax.random.fold_in(jax.random.wrap_key_data(key), island)
    use = jax.random.fold_in(use, step)
    (grads, loss, metrics), state = self.model.gradients(
      params, state, batch, use, counts, frozen
    )
    own = {'grad_norm': optax.tree.norm(grads).astype(jnp.float32)}
    if history is not None:
      is_limited = gradient_limit.is_outlier(own['grad_norm'], history)
      own[scalars.GRAD_LIMITED] = is_limited.astype(jnp.float32)
      grads, history = gradient_limit.limited(grads, own['grad_norm'], history)

    def update(carry: PyTree) -> PyTree:
      params, opt_state, _ = carry
      # An optimizer with a schedule of its own may ask for the step's index.
      known = {'rate': rate, 'value': loss, 'progress': fraction}
      known |= {'index': index, 'island': island}
      if not self.optimizer.is_built_in:
        opt_state = optimizer_state.following(opt_state, position)
      updates, opt_state = self._update.apply(
        schedule[2:], grads, opt_state, params, known
      )
      return optax.apply_updates(params, updates), opt_state, state

    is_finite = jnp.isfinite(loss) & jnp.isfinite(own['grad_norm'])
    if xla.platform(self.model.mesh) == 'cpu':
      # With jnp.where, the CPU compiler keeps a second copy of the state.
      carry = jax.lax.cond(is_finite, update, lambda x: x, carry)
    else:
      # On a GPU the branch does that, and the host waits for its condition.
      carry = jax.tree.map(
        lambda new, old: jnp.where(is_finite, new, old), update(carry), carry
      )
    own |= self.optimizer.rate_metrics(rate, carry[1])
    with jax.debug_nans(False):
      loss = jnp.where(is_finite, loss, jnp.nan)
    return carry, loss, with_task_metrics(own, metrics), history
