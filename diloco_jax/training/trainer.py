"""Builds an island's programs, and offers them with one mutable state.

The runtimes call `train_step` with states of their own. The methods here are for
programs that want one object that trains, and they only delegate.
"""

from collections.abc import Callable, Iterable
import copy
from typing import Any

import jax
import optax

from diloco_jax.algorithm.tensors import AUTO
from diloco_jax.pytrees import PyTree
from diloco_jax.training import model_evaluation
from diloco_jax.training import sharding
from diloco_jax.training import starting
from diloco_jax.training import validation
from diloco_jax.training.inner_optimizer import Branched
from diloco_jax.training.inner_optimizer import InnerOptions
from diloco_jax.training.model_evaluation import ModelEvaluation
from diloco_jax.training.placed_model import Metrics
from diloco_jax.training.placed_model import PlacedModel
from diloco_jax.training.scheduled_optimizer import Length
from diloco_jax.training.scheduled_optimizer import ScheduledOptimizer
from diloco_jax.training.train_state import Extra
from diloco_jax.training.train_step import TrainStep


class Trainer:
  """The programs of inner training, and a `TrainState`. Parameters pass through.

  Attributes:
    metrics: Those of the last call of `step`.
    find_model_state: Returns an island's trained model state, or None. Without
      it, `state_for` uses the trainer's own.
    find_mean: Returns the mean of the islands' model states, or None.
    samples_rows: Whether a capped evaluation may select single rows.
    offloads: Whether the island's anchors do not fit beside its step.
  """

  samples_rows = True
  offloads = False
  find_model_state: Callable[[], PyTree] | None = None
  find_mean: Callable[[], PyTree] | None = None

  def __init__(
    self,
    task: Any,
    inner: InnerOptions,
    mesh_options: sharding.MeshOptions,
    *,
    seed: int,
    batch_size: int,
    devices: Any = None,
    frozen: Callable[[], PyTree] | None = None,
    steps: int = 0,
    tensors: str = AUTO,
    initial: Callable[[], PyTree] | None = None,
    steps_may_change: bool = False,
    follows_tokens: bool = False,
    branched: tuple[int, float] | Branched = (0, 0.0),
    optimizer: optax.GradientTransformation | None = None,
    state_leases: model_evaluation.FindLeases | None = None,
    resets_references: bool = False,
    has_loaded_state: bool = False,
    chooses_bf16: bool = False,
    islands: int = 1,
  ):
    """Checks the mesh and plans the shardings; allocates nothing.

    `frozen` returns the frozen parameters; by default they come from the seed.
    `initial` returns the trainable ones that the run began with.
    `steps`, `steps_may_change` and `follows_tokens` are the fields of `Length`.
    `branched` is passed on to `schedule`. `optimizer` is that of a method.
    `state_leases` is passed on to `ModelEvaluation`, and `resets_references`,
    `chooses_bf16` and `islands` to `ScheduledOptimizer`. `has_loaded_state` is
    passed on to `frozen.tracing`.

    Raises:
      UserError: mesh, batch, parameters or their sharding rules do not fit.
    """
    self.mesh = sharding.make_mesh(mesh_options, devices)
    self.model = PlacedModel(
      task,
      inner,
      self.mesh,
      seed=seed,
      batch_size=batch_size,
      read_frozen=frozen,
      has_loaded_state=has_loaded_state,
    )
    self.param_shapes = self.model.param_shapes
    self.param_shardings = self.model.param_shardings
    self.frozen_shapes = self.model.frozen_shapes
    validation.check_tensors(self.param_shapes, tensors)
    length = Length(steps, steps_may_change, branched, follows_tokens)
    self.optimizer = ScheduledOptimizer(
      self.model,
      inner,
      length,
      tensors=tensors,
      read_initial=initial,
      of_method=optimizer,
      resets_references=resets_references,
      chooses_bf16=chooses_bf16,
      islands=islands,
    )
    self.train_step = TrainStep(self.model, self.optimizer)
    self.evaluation = ModelEvaluation(self.model, state_leases)
    self.state = self.train_step.blank
    self.metrics: Metrics = {}

  # The state.

  def _set(self, **fields: PyTree) -> None:
    self.state = self.state._replace(**fields)

  def init(self) -> PyTree:
    """Starts a new state, and returns parameters from the seed."""
    params, extra = starting.placeholders(self.train_step, random=True)
    self._set(optimizer=extra['optimizer'], model=extra['state'])
    return params

  def step(self, params: PyTree, batch: PyTree) -> tuple[PyTree, jax.Array]:
    """Takes a `TrainStep`, and returns the new parameters and the loss."""
    params, self.state, loss, self.metrics = self.train_step(
      params, self.state, batch
    )
    return params, loss

  @property
  def extra(self) -> Extra:
    """The stored part of the state. Setting it copies the values to the mesh."""
    return self.state.as_extra()

  @extra.setter
  def extra(self, value: Extra) -> None:
    self.state = starting.on_mesh(self.train_step, self.state.with_extra(value))

  def limit_gradients(self) -> None:
    self.train_step.limit_gradients()
    self._set(gradient_history=self.train_step.blank.gradient_history)

  def place(self, batch: PyTree) -> PyTree:
    return self.train_step.place(batch, self.state.step)

  # Evaluation.

  def evaluating(
    self,
    find_model_state: Callable[[], PyTree] | None,
    find_mean: Callable[[], PyTree] | None = None,
  ) -> 'Trainer':
    """Returns a trainer with the same programs, for other islands' model states."""
    other = copy.copy(self)
    other.find_model_state, other.find_mean = find_model_state, find_mean
    return other

  def state_for(
    self,
    params: PyTree,
    between: Callable[[], None] = lambda: None,
    occasion: model_evaluation.Occasion = model_evaluation.AT_END,
  ) -> PyTree:
    find_trained = self.find_model_state or (lambda: self.state.model)
    return self.evaluation.state_for(
      params, find_trained, between, occasion, self.find_mean or (lambda: None)
    )

  def evaluate(
    self, params: PyTree, batches: Iterable[PyTree], state: PyTree = None
  ) -> dict[str, float]:
    if state is None:
      state = self.state_for(self.model.trainable(params))
    return self.evaluation.evaluate(params, batches, state)

  # The programs.

  @property
  def frozen(self) -> PyTree:
    return self.model.frozen

  @property
  def carry(self) -> tuple[PyTree, PyTree, PyTree]:
    return self.train_step.carry

  @property
  def batch_shapes(self) -> PyTree:
    return self.train_step.batch_shapes

  @property
  def batch_rows(self) -> int:
    return validation.rows(self.batch_shapes)

  def expect(self, batch: PyTree) -> None:
    self.train_step.expect(batch)

  def compile(self, batch: PyTree) -> jax.stages.Compiled:
    return self.train_step.compile(batch)

  def whole(self, params: PyTree) -> PyTree:
    return self.model.whole(params, self.frozen)

  def put(self, params: PyTree) -> PyTree:
    return self.model.put(params)
