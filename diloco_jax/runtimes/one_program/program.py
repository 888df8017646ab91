"""The training step of all islands, on a mesh with an island axis."""

from collections.abc import Callable
import dataclasses
import functools
import pathlib
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh
from jax.sharding import Mesh
import numpy as np
import optax

from diloco_jax import algorithm
from diloco_jax.algorithm import hoisting
from diloco_jax.algorithm import hyperparameters
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import island_keys
from diloco_jax.algorithm import island_side
from diloco_jax.config import builder
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import xla
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.memory import device_memory
from diloco_jax.runtimes.one_program import island_map
from diloco_jax.runtimes.one_program import merges as merges_lib
from diloco_jax.runtimes.one_program import method
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import optimizer_state
from diloco_jax.training import placed_model
from diloco_jax.training import sharding
from diloco_jax.training import tpu_compiler
from diloco_jax.training import train_step
from diloco_jax.training.microbatches import Counts
from diloco_jax.training.train_state import TrainState


class Carry(NamedTuple):
  """Everything that one step hands to the next."""

  params: PyTree  # With an island axis.
  state: algorithm.DilocoState
  model_state: PyTree  # With an island axis.


class Report(NamedTuple):
  """The results of one step, which every process can read."""

  losses: jax.Array  # [M], with NaN for a step that was skipped.
  metrics: dict[str, jax.Array]  # [M] each.
  merged: jax.Array  # [P] booleans.
  merges: method.Merge  # With a leading axis of fragments.


def _on_islands(shardings: PyTree) -> PyTree:
  return jax.tree.map(
    lambda x: x.update(spec=jax.P(sharding.ISLAND, *x.spec)), shardings
  )


def _of_island(states: PyTree, island: jax.Array) -> PyTree:
  return jax.tree.map(lambda x: x[island], states)


class Program:
  """Maps an island's trainer over all islands, and applies the method.

  Attributes:
    trainer: That of one island, which also evaluates the global model.
    shapes: The carry as shapes with shardings.
    takes_turns: Whether islands that share devices compute their gradients one after
      the other. `fitted` decides that.
  """

  def __init__(
    self,
    run: RunConfig,
    task: Task,
    mesh: Mesh | AbstractMesh,
    workdir: pathlib.Path | None = None,
    tx: optax.GradientTransformationExtraArgs | None = None,
  ):
    """Plans the shardings, and allocates nothing. Raises UserError.

    Args:
      run: The configuration.
      task: What each island trains.
      mesh: From `sharding.make_program_mesh`.
      workdir: The run directory, if this process can read it.
      tx: Replaces the method for `start`.
    """
    self.task, self.mesh = task, mesh
    self.takes_turns = False
    self.trainer = trainer = assembly.make_trainer(run, task, mesh, workdir)
    self._warmup = (
      run.branch.step,
      builder.rewarm_steps(run) if run.branch_from else 0,
    )
    self.planned = assembly.layout(run, trainer.param_shapes)
    self.run = self.planned.run
    self._method = configured = dataclasses.replace(
      method.make(self.run, trainer.optimizer.transformation(on_island=False)),
      map_islands=functools.partial(island_map.over_islands, mesh),
    )
    self._tx = tx or optax.GradientTransformationExtraArgs(
      configured.init, configured.update
    )
    self.layout = configured.partition(island_axis.named(trainer.param_shapes))
    self.batch_sharding = _on_islands(sharding.batch_sharding(mesh))
    self._replicated = jax.NamedSharding(mesh, jax.P())
    params, _, model_state = trainer.carry
    shapes = jax.eval_shape(self._start, params, model_state)
    self._shardings = self._shard(shapes)
    self.shapes: Carry = placed_model.with_shardings(shapes, self._shardings)
    self._key = np.asarray(jax.random.key_data(jax.random.key(run.seed)))

  def _shard(self, shapes: Carry) -> Carry:
    """Shards every tensor of the state as its parameter is sharded."""
    single, theta = self.trainer.param_shardings, shapes.state.global_params
    whole: Carry = jax.tree.map(lambda _: self._replicated, shapes)
    fragments = []
    for p, fragment in enumerate(shapes.state.fragments):
      part = self.layout.take(island_axis.named(single), p)
      outer = sharding.like_params(
        fragment.outer, self.layout.specs(p), part, self.mesh
      )
      shift = self._of_islands(fragment.shift, self.layout.specs(p), part)
      fragments.append(
        whole.state.fragments[p]._replace(outer=outer, shift=shift)
      )
    inner = self._of_islands(shapes.state.inner, theta, single)
    state = whole.state._replace(
      global_params=single, inner=inner, fragments=tuple(fragments)
    )
    return Carry(_on_islands(single), state, _on_islands(whole.model_state))

  def _of_islands(
    self, state: PyTree, params: PyTree, shardings: PyTree
  ) -> PyTree:
    """Returns the shardings of a state with an island axis."""
    if isinstance(state, island_side.RuleState):
      own = self._of_islands((state._replace(anchor={}),), params, shardings)[0]
      anchor = {name: shardings[name] for name in state.anchor}
      return own._replace(anchor=anchor, failures=self._replicated)
    of_one = jax.tree.map(
      lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), state
    )
    return _on_islands(
      sharding.like_params(of_one, params, shardings, self.mesh)
    )

  def _start(self, params: PyTree, model_state: PyTree) -> Carry:
    params, model_state = jax.tree.map(
      lambda x: jnp.broadcast_to(x, (self.run.island_count, *x.shape)),
      (island_axis.widened(params), model_state),
    )
    params = jax.lax.with_sharding_constraint(
      params, _on_islands(self.trainer.param_shardings)
    )
    state: PyTree = self._tx.init(params)
    return Carry(params, state, model_state)

  def start(self, params: PyTree, model_state: PyTree, step: int = 0) -> Carry:
    """Returns islands with one model and new optimizer states, under `jax.jit`."""
    carry = self._start(params, model_state)
    inner = optimizer_state.with_counts(carry.state.inner, lambda x: x + step)
    inner = island_keys.folded(inner, step=step)
    state = carry.state._replace(step=jnp.int32(step), inner=inner)
    return self._constrained(carry._replace(state=state))

  def _constrained(self, carry: Carry) -> Carry:
    return Carry(*jax.lax.with_sharding_constraint(carry, self._shardings))

  def init(
    self,
    params: PyTree = None,
    step: int = 0,
    *,
    initial: PyTree = None,
    model_state: PyTree = None,
  ) -> Carry:
    """Returns the first carry, from sharded parameters or else from the seed.

    Args:
      params: The global model.
      step: The steps that it has been trained for.
      initial: The parameters of step 0, for the optimizer's reference weights.
      model_state: A trained model state, in place of the initial one.
    """

    def start(params: PyTree, model_state: PyTree, initial: PyTree) -> Carry:
      carry = self.start(params, model_state, step)
      if initial is None:
        return carry
      inner = self.trainer.optimizer.with_references(
        carry.state.inner,
        initial,
        lambda x, old: jnp.broadcast_to(x, old.shape).astype(old.dtype),
      )
      return carry._replace(state=carry.state._replace(inner=inner))

    drawn, first_state = self.trainer.model.init(random=params is None)
    params = drawn if params is None else params
    model_state = first_state if model_state is None else model_state
    compiled = jax.jit(start, out_shardings=self._shardings)
    return Carry(*compiled(params, model_state, initial))

  def outer_states(self, carry: Carry) -> list[PyTree]:
    """Returns the state that a syncer's outer optimizer has of each fragment."""
    states: PyTree = [x.outer for x in carry.state.fragments]
    return [x.optimizer.inner for x in states]

  def with_outer_state(
    self, carry: Carry, fragment: int, state: PyTree
  ) -> Carry:
    """Replaces one of `outer_states`."""
    fragments: PyTree = list(carry.state.fragments)
    outer = fragments[fragment].outer
    outer = outer._replace(optimizer=outer.optimizer._replace(inner=state))
    fragments[fragment] = fragments[fragment]._replace(outer=outer)
    return carry._replace(
      state=carry.state._replace(fragments=tuple(fragments))
    )

  def with_hyperparameters(self, restored: Carry) -> Carry:
    """Replaces those in the optimizer states by the configured ones."""
    state = hyperparameters.reset(
      self._tx, restored.state, self.shapes.params, self._replicated
    )
    return restored._replace(state=jax.device_put(state, self._shardings.state))

  def train(
    self,
    update: Callable[[PyTree, jax.Array], tuple[PyTree, PyTree]],
    carry: Carry,
    frozen: PyTree,
    batches: PyTree,
    counts: jax.Array,
    key: jax.Array,
  ) -> tuple[Carry, jax.Array, placed_model.Metrics]:
    """Returns the next carry, the losses and the metrics, under `jax.jit`.

    `update` maps gradients and losses to the new parameters and state.
    """
    params, before, model_state = carry
    keys = jax.random.split(
      jax.random.fold_in(key, before.step), self.run.island_count
    )
    gradients = functools.partial(self.trainer.model.gradients, frozen=frozen)
    over_islands = (
      island_map.taking_turns if self.takes_turns else island_map.stacked
    )
    (grads, losses, metrics), updated = over_islands(
      self.mesh, gradients, params, model_state, batches, keys, counts
    )
    params, state = update(grads, losses)
    is_applied = state.skipped == before.skipped
    own = {'grad_norm': jax.vmap(optax.tree.norm)(grads)}
    carry = Carry(
      params, state, island_axis.where(is_applied, updated, model_state)
    )
    losses = jnp.where(is_applied, losses, jnp.nan)
    return (
      self._constrained(carry),
      losses,
      placed_model.with_task_metrics(own, metrics),
    )

  def _inner_step(
    self,
    carry: Carry,
    frozen: PyTree,
    batches: PyTree,
    counts: jax.Array,
    key: jax.Array,
    schedule: jax.Array,
  ) -> tuple[Carry, Report]:
    rate, progress = schedule

    def update(grads: PyTree, losses: jax.Array) -> tuple[PyTree, PyTree]:
      return self._method.inner_step(
        grads, carry.state, carry.params, tokens=counts.sum(1), value=losses,
        rate=rate, index=carry.state.step, progress=progress,
      )  # fmt: skip

    after, losses, metrics = self.train(
      update, carry, frozen, batches, counts, jax.random.wrap_key_data(key)
    )
    rates = jax.vmap(self.trainer.optimizer.rate_metrics)(
      jnp.full_like(losses, rate), after.state.inner
    )
    metrics = placed_model.with_task_metrics(rates, metrics)
    return after, Report(losses, metrics, *merges_lib.no_outcomes(after.state))

  def expect(self, batch: PyTree) -> None:
    """Notes the shapes of one island's batch. Raises UserError."""
    self.trainer.expect(batch)

  def trace(self, batch: PyTree) -> jax.stages.Traced:
    """Returns the inner step as a program, given the batch of one island."""
    self.expect(batch)
    count = self.run.island_count
    batches = jax.tree.map(
      lambda x: x.update(shape=(count, *x.shape), sharding=self.batch_sharding),
      self.trainer.batch_shapes,
    )
    small = (
      np.ones((count, self.run.inner.accumulate), np.float32),
      self._key,
      np.zeros(2, np.float32),
    )
    step = jax.jit(
      functools.partial(Program._inner_step, self),  # It is traced anew.
      out_shardings=(self._shardings, self._replicated),
      donate_argnums=0,
      compiler_options=xla.step_options(self.mesh),
    )
    return step.trace(
      self.shapes,
      self.trainer.frozen_shapes,
      batches,
      *(placed_model.with_shardings(x, self._replicated) for x in small),
    )

  def fitted(self, batch: PyTree, limit: int) -> jax.stages.Traced:
    """Like `trace`, but islands take turns if their stack exceeds `limit` bytes."""
    self.takes_turns = False
    traced = self.trace(batch)
    shares_devices = self.run.island_count > self.mesh.shape[sharding.ISLAND]
    if limit and shares_devices and isinstance(self.mesh, Mesh):
      stack = tpu_compiler.compile_step(traced)
      self.takes_turns = bool(stack.too_large) or stack.bytes > limit
    return self.trace(batch) if self.takes_turns else traced

  def compile(self, batch: PyTree) -> jax.stages.Compiled:
    if hoisting.is_debugging():
      text = "JAX's debugging flags name no line with one_program"
      logs.tell(logs.WARNING, f'{text}; {train_step.DEBUG_ADVICE}')
    traced = self.fitted(batch, device_memory.limit(self.trainer))
    compiled: jax.stages.Compiled = traced.lower().compile()
    self._compiled = compiled
    return compiled

  @functools.cached_property
  def merges(self) -> merges_lib.Merges:
    """The programs that run between two inner steps."""
    return merges_lib.Merges(
      self._method,
      self.layout,
      self.shapes,
      self._replicated,
      method.due(self.run),
    )

  def step(
    self, carry: Carry, batches: PyTree, counts: Counts, done: int
  ) -> tuple[Carry, Report]:
    """Enqueues the step that follows `done` steps, and donates `carry`."""
    rate = self.trainer.optimizer.rate(
      TrainState(step=done, warmup=self._warmup)
    )
    schedule = np.array([rate, done / self.run.steps], np.float32)
    carry, report = self._compiled(
      carry, self.trainer.frozen, batches, counts, self._key, schedule
    )
    outcomes = merges_lib.Outcomes(report.merged, report.merges)
    carry, outcomes = self.merges.run(
      carry, outcomes, done + 1, drain=done + 1 == self.run.steps
    )
    return carry, Report(report.losses, report.metrics, *outcomes)

  @functools.cached_property
  def _global_model(self) -> jax.stages.Wrapped:
    exact = functools.partial(method.global_model, self.layout)
    return jax.jit(exact, out_shardings=self.trainer.param_shardings)

  def model(self, carry: Carry) -> PyTree:
    """Returns the sharded global model, which is valid until the next step."""
    if self.run.sync.download == 'f32':
      return carry.state.global_params
    return self._global_model(carry.state)

  def trained_state(self, carry: Carry, island: int) -> PyTree:
    """Returns the model state of an island, on all devices."""
    if not jax.tree.leaves(carry.model_state):
      return carry.model_state
    select = jax.jit(_of_island, out_shardings=self._replicated)
    return select(carry.model_state, island)
