"""A task's model on an island's mesh: its shardings, its loss and its gradients.

Training passes *master weights* around, which have at least 32 bits. *Frozen*
parameters are read once, on first use, and are the only arrays that are kept here.
Nothing here changes with training, so islands and evaluations can share one model.
"""

from collections.abc import Callable, Iterator
import functools
from typing import Protocol

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec

from diloco_jax.host import allocator
from diloco_jax.pytrees import PyTree
from diloco_jax.training import frozen as frozen_lib
from diloco_jax.training import loss_scaling
from diloco_jax.training import microbatches
from diloco_jax.training import precision
from diloco_jax.training import sharding
from diloco_jax.training import validation
from diloco_jax.training.inner_optimizer import InnerOptions

Metrics = dict[str, jax.Array]


class Task(Protocol):
  """What an island needs of a `diloco_jax.Task`."""

  def init(self, key: jax.Array) -> tuple[PyTree, PyTree]: ...

  def loss(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    train: bool,
  ) -> tuple[jax.Array, tuple[PyTree, Metrics]]: ...

  def batches(self, split: str, lease: object) -> Iterator[PyTree]: ...


def with_shardings(shapes: PyTree, shardings: PyTree) -> PyTree:
  return jax.tree.map(
    lambda x, y: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=y),
    shapes,
    shardings,
  )


def _master(x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
  """Parameters are kept in float32 at least, or small updates round away."""
  is_narrow = validation.is_low_precision(x)
  return jax.ShapeDtypeStruct(x.shape, jnp.float32) if is_narrow else x


def _cast(tree: PyTree, like: PyTree) -> PyTree:
  return jax.tree.map(lambda x, y: x.astype(y.dtype), tree, like)


def with_task_metrics(
  own: dict[str, PyTree], of_task: dict[str, PyTree]
) -> dict[str, PyTree]:
  """Returns both; a task's metric whose name is taken becomes `task_NAME`."""
  return own | {f'task_{k}' if k in own else k: x for k, x in of_task.items()}


class PlacedModel:
  """A task's model, with a sharding for each of its arrays.

  Attributes:
    param_shapes: The trainable parameters, in the dtypes that the loss receives.
    masters: The same as master weights, with None in place of frozen ones.
    frozen_shapes: The frozen parameters with their shardings, or None.
  """

  def __init__(
    self,
    task: Task,
    inner: InnerOptions,
    mesh: jax.sharding.Mesh,
    *,
    seed: int,
    batch_size: int,
    read_frozen: Callable[[], PyTree] | None = None,
    has_loaded_state: bool = False,
  ) -> None:
    """Allocates nothing. Raises UserError if the model or batch does not fit."""
    self.task, self.mesh, self.seed = task, mesh, seed
    self._inner = inner
    self._read_frozen = read_frozen
    self._has_loaded_state = has_loaded_state
    self._scales_loss: bool | None = None  # The first trace decides it.
    shapes, self.state_shapes = validation.init_shapes(
      task, jax.random.key(seed)
    )
    allocator.configure(sum(x.size for x in jax.tree.leaves(shapes)))
    rules: PyTree = getattr(task, 'sharding_rules', dict)()
    self._all_shardings = sharding.fit(
      shapes, mesh, rules, batch_size, inner.accumulate
    )
    self.param_shapes, frozen = frozen_lib.split(task, shapes)
    self.param_shardings, self.frozen_shardings = frozen_lib.split(
      task, self._all_shardings
    )
    self.frozen_shapes = with_shardings(frozen, self.frozen_shardings)
    self.masters = jax.tree.map(_master, self.param_shapes)
    self.replicated = NamedSharding(mesh, PartitionSpec())
    self.state_shardings = jax.tree.map(
      lambda _: self.replicated, self.state_shapes
    )
    self.batch_sharding = sharding.batch_sharding(mesh)

  @functools.cached_property
  def frozen(self) -> PyTree:
    """The frozen parameters on the mesh, which no step donates."""
    if self.frozen_shapes is None:
      return None
    if self._read_frozen is not None:
      values = self._read_frozen()
    else:
      params, _ = validation.initializer(self.task)(jax.random.key(self.seed))
      values = jax.device_get(frozen_lib.split(self.task, params)[1])
    if jax.tree.all(
      jax.tree.map(
        lambda x, y: getattr(x, 'sharding', None) == y,
        values,
        self.frozen_shardings,
      )
    ):
      return values
    return sharding.put(values, self.frozen_shapes, self.frozen_shardings)

  def whole(self, params: PyTree, frozen: PyTree) -> PyTree:
    """Returns all parameters, in the task's dtypes."""
    return frozen_lib.join(_cast(params, self.param_shapes), frozen)

  def trainable(self, params: PyTree) -> PyTree:
    return frozen_lib.split(self.task, params)[0]

  def init(self, *, random: bool) -> tuple[PyTree, PyTree]:
    """Returns the parameters from the seed, or zeros, and the model state."""
    return self._init_model(jax.random.key(self.seed), random)

  @functools.cached_property
  def _init_model(self) -> Callable[[jax.Array, bool], tuple[PyTree, PyTree]]:
    def initial(key: jax.Array, random: bool) -> tuple[PyTree, PyTree]:
      params, state = validation.initializer(self.task)(key)
      params = _cast(self.trainable(params), self.masters)
      return params if random else jax.tree.map(jnp.zeros_like, params), state

    shardings = self.param_shardings, self.state_shardings
    return jax.jit(initial, out_shardings=shardings, static_argnums=1)

  def init_state(self) -> PyTree:
    """Returns the model state from the seed, without making any parameters."""
    if not jax.tree.leaves(self.state_shapes):
      return self.state_shapes
    return self._init_state(jax.random.key(self.seed))

  @functools.cached_property
  def _init_state(self) -> Callable[[jax.Array], PyTree]:
    init = validation.initializer(self.task)
    return jax.jit(lambda key: init(key)[1], out_shardings=self.state_shardings)

  def put(self, params: PyTree) -> PyTree:
    """Returns host parameters on the mesh, as fresh buffers that may be donated."""
    params = self.trainable(params)
    placed = sharding.put(params, self.masters, self.param_shardings)
    return _cast(placed, self.masters)

  def put_state(self, state: PyTree) -> PyTree:
    return sharding.put(state, self.state_shapes, self.state_shardings)

  def gradients(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    counts: jax.Array,
    frozen: PyTree,
  ) -> tuple[tuple[PyTree, jax.Array, Metrics], PyTree]:
    """Returns the gradients, loss and metrics of a batch, and the new state."""

    def compute(state: PyTree, part: PyTree, key: jax.Array) -> PyTree:
      def forward(x: PyTree) -> tuple[jax.Array, PyTree]:
        return self._train_loss(x, state, part, key, frozen)

      if self._inner.fp8:
        precision.check_uses_fp8(jax.make_jaxpr(forward)(params).jaxpr)
      loss, pullback, (new, metrics) = jax.vjp(forward, params, has_aux=True)
      grads = self._backward(lambda scale: pullback(scale)[0], params)
      return (grads, loss, metrics), new

    if self._inner.accumulate == 1:
      means, state = compute(state, batch, key)
    else:
      weigh = getattr(self.task, 'microbatch_weight', None)
      means, state = microbatches.accumulate(
        compute, state, batch, key, counts, weigh
      )
    grads, loss, metrics = means
    grads = jax.lax.with_sharding_constraint(grads, self.param_shardings)
    return (grads, loss, metrics), state

  def _backward(
    self, backward: loss_scaling.Backward, params: PyTree
  ) -> PyTree:
    if self._scales_loss is None:
      self._scales_loss = loss_scaling.is_needed(backward)
    if self._scales_loss:
      return loss_scaling.gradients(backward, params)
    return backward(jnp.float32(1))

  def loss(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    frozen: PyTree = None,
  ) -> PyTree:
    """Returns the training loss in float32, and the new state."""
    loss, (state, _) = self._train_loss(params, state, batch, key, frozen)
    return loss, state

  def _train_loss(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    frozen: PyTree,
  ) -> tuple[jax.Array, tuple[PyTree, Metrics]]:
    params = self.whole(params, frozen)
    loss, state, metrics = self.task_loss(params, state, batch, key, True)
    metrics = {k: jnp.asarray(x, jnp.float32) for k, x in metrics.items()}
    return loss.astype(jnp.float32), (state, metrics)

  def task_loss(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    train: bool,
  ) -> PyTree:
    """Returns the task's loss, state and metrics, given all parameters."""
    if train and self._inner.bf16:
      # Such a task casts each frozen matrix when it is used, and saves a copy.
      is_own = getattr(self.task, 'casts_frozen', False)
      params, frozen = frozen_lib.split(self.task if is_own else None, params)
      params = jax.tree.map(
        lambda x: x.astype(jnp.bfloat16) if x.dtype == jnp.float32 else x,
        params,
      )
      params = frozen_lib.join(params, frozen)
    with (
      frozen_lib.tracing(has_loaded_state=self._has_loaded_state),
      precision.products(self.mesh, in_fp8=train and self._inner.fp8),
    ):
      if getattr(self.task, 'places_itself', False):
        with jax.sharding.use_abstract_mesh(self.mesh.abstract_mesh):
          made = self.task.loss(params, state, batch, key, train)
      else:
        params = sharding.gather_fsdp(params, self._all_shardings)
        made = self.task.loss(params, state, batch, key, train)
    return validation.checked_loss(made, state)
