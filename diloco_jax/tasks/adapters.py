"""Adapters that make a task of a Flax NNX or Linen module."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
import functools
import inspect

from flax import linen
from flax import nnx
from flax import traverse_util
import jax
import numpy as np

from diloco_jax import algorithm
from diloco_jax import signatures
from diloco_jax.data import entry
from diloco_jax.data.samples import Lease
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks import partitioning
from diloco_jax.tasks.flax_module import FlaxModule
from diloco_jax.tasks.partitioning import Rules
from diloco_jax.training import frozen as frozen_lib

Metrics = dict[str, jax.Array]
Loss = jax.Array | tuple[jax.Array, Mapping[str, jax.Array]]
Batches = Callable[[str, Lease | None], Iterable[PyTree]]
AxisRules = (
  Mapping[str, partitioning.Axes] | Iterable[tuple[str, partitioning.Axes]]
)
_Path = tuple[str, ...]


def _require(holds: bool, argument: str, got: str, expected: str) -> None:
  if not holds:
    raise UserError([Problem(argument, got, expected, '')])


def _set_mode(model: nnx.Module, train: bool) -> None:
  switch: Callable[[], object] = model.train if train else model.eval
  switch()


def _with_metrics(result: Loss) -> tuple[jax.Array, Metrics]:
  if not isinstance(result, tuple):
    return result, {}
  _require(
    len(result) == 2 and isinstance(result[1], Mapping),
    'loss',
    f'a tuple of {len(result)}',
    'a scalar, or a scalar and a dictionary of metrics',
  )
  return result[0], dict(result[1])


class _Adapter:
  """The members of a task that do not depend on the kind of module."""

  def __init__(
    self,
    batches: Batches,
    frozen: Callable[[str], bool] | None,
    batch_tokens: Callable[[PyTree], int] | None,
    sharding_rules: Rules | None,
    axis_rules: AxisRules,
    describe_data: Callable[[], tuple[str, int]] | None,
  ):
    expected = 'a function of (split, lease) that returns the batches'
    _require(callable(batches), 'batches', type(batches).__name__, expected)
    expected = "a function of a parameter's path that returns a bool"
    _require(
      frozen is None or callable(frozen), 'frozen', repr(frozen), expected
    )
    self._batches = batches
    self._frozen = frozen
    self._rules = dict(sharding_rules or {})
    pairs = (
      axis_rules.items() if isinstance(axis_rules, Mapping) else axis_rules
    )
    # As in Flax, the first rule for a name counts.
    self._logical = dict([*pairs, *linen.get_logical_axis_rules()][::-1])
    # These members are optional, so they exist only where they are given.
    if frozen is not None:
      self.is_frozen = frozen
    if batch_tokens is not None:
      self.batch_tokens = batch_tokens
    if describe_data is not None:
      self.describe_data = describe_data

  def batches(self, split: str, lease: Lease | None) -> Iterator[PyTree]:
    """Returns the batches of a lease of 'train', or all those of 'test'."""
    return iter(self._batches(split, lease))

  def sharding_rules(self) -> Rules:
    """Returns the mesh axes of the parameters, by pattern."""
    return self._all_rules

  @functools.cached_property
  def _all_rules(self) -> Rules:
    padded = {
      path: (*spec, *[None] * (rank - len(spec)))
      for path, (spec, rank) in self._annotations().items()
    }
    return partitioning.rules(padded, self._rules, self._logical)

  def _annotations(self) -> dict[str, tuple[PyTree, int]]:
    raise NotImplementedError

  def init(self, key: jax.Array) -> tuple[PyTree, PyTree]:
    raise NotImplementedError

  def _keeps_statistics(
    self, params: PyTree, layer: _Path, state: _Path
  ) -> bool:
    """Returns whether a BatchNorm layer is frozen and has pretrained statistics.

    Args:
      params: All parameters of the model.
      layer: The path of the layer's parameters.
      state: The path of its statistics in the model state.
    """
    paths = traverse_util.flatten_dict(params)
    own = ['/'.join(x) for x in paths if x[:-1] == layer]
    if not (own and self._frozen and all(map(self._frozen, own))):
      return False
    return frozen_lib.has_loaded_state() or state in self._pretrained_layers

  @functools.cached_property
  def _pretrained_layers(self) -> set[_Path]:
    """The layers whose statistics from `init` are not those of a new layer."""

    def initial_state() -> PyTree:
      return jax.device_get(
        jax.jit(lambda x: self.init(x)[1])(jax.random.key(0))
      )

    # A loss is being traced, and a new thread is outside of that trace.
    with futures.ThreadPoolExecutor(1) as pool:
      state = pool.submit(initial_state).result()
    new = {'mean': 0, 'var': 1}
    return {
      path[:-1]
      for path, x in traverse_util.flatten_dict(state).items()
      if path[-1] in new and np.any(x != new[path[-1]])
    }

  def _check_frozen(self, params: PyTree) -> None:
    paths = algorithm.leaf_names(params)
    if paths and self._frozen and not any(map(self._frozen, paths)):
      expected = f'True for at least one path, such as {paths[0]}'
      raise UserError([Problem('frozen', 'False for all', expected, '')])


class NnxTask[M: nnx.Module](_Adapter):
  """A task made of a Flax NNX module, a loss function and batches.

  Every `nnx.Param` is a parameter. Other variables, such as BatchNorm
  statistics, are the model state. Random streams are reseeded at every step.

  Example:
    >>> def loss(model, batch):
    ...   return jnp.mean((model(batch['x'])[:, 0] - batch['y']) ** 2)
    >>> def make_model(rngs):
    ...   return nnx.Linear(2, 1, rngs=rngs)
    >>> task = tasks.NnxTask(make_model, loss, batches)
    >>> params, state = task.init(jax.random.key(0))
    >>> task.module(params, state)(jnp.ones((8, 2))).shape
    (8, 1)
  """

  def __init__(
    self,
    make_model: Callable[[nnx.Rngs], M],
    loss: Callable[..., Loss],
    batches: Batches,
    *,
    frozen: Callable[[str], bool] | None = None,
    batch_tokens: Callable[[PyTree], int] | None = None,
    sharding_rules: Rules | None = None,
    axis_rules: AxisRules = (),
    describe_data: Callable[[], tuple[str, int]] | None = None,
  ):
    """Allocates nothing.

    Args:
      make_model: Creates the module from an `nnx.Rngs`.
      loss: Maps `(model, batch)` to the mean loss, or to the mean loss and a
        dictionary of scalar metrics. `model.train()` or `model.eval()` has
        already been called. A parameter named `rngs` receives an `nnx.Rngs`.
      batches: Maps `(split, lease)` to batches; see `base.Task.batches`.
      frozen: Says whether the parameter at a path, such as 'layers/0/kernel',
        is frozen.
      batch_tokens: Counts the tokens in a batch. By default, rows are counted.
      sharding_rules: Maps patterns of paths to a mesh axis for each dimension.
      axis_rules: Maps the names in partitioning annotations to mesh axes.
      describe_data: Returns the data's key and its rows; see `base.Task`.

    Raises:
      UserError: An argument is not of the kind described here.
    """
    super().__init__(
      batches, frozen, batch_tokens, sharding_rules, axis_rules, describe_data
    )
    if isinstance(make_model, nnx.Module):
      expected = 'a function that creates the module from an nnx.Rngs'
      raise UserError([Problem('make_model', 'a module', expected, '')])
    self._module = FlaxModule(make_model)
    self._loss = loss
    rngs = signatures.of(loss).parameters.get('rngs')
    self._takes_rngs = rngs is not None and rngs.default is rngs.empty

  def _annotations(self) -> dict[str, tuple[PyTree, int]]:
    return self._module.annotations()

  def init(self, key: jax.Array) -> tuple[PyTree, PyTree]:
    """Returns the parameters and the model state, as nested dictionaries."""
    params, state = self._module.init(key)
    self._check_frozen(params)
    return params, state

  def module(self, params: PyTree, state: PyTree = None) -> M:
    """Returns the module with these values, in evaluation mode."""
    model = self._module.merged(params, state)
    _set_mode(model, False)
    return model

  def loss(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    train: bool,
  ) -> tuple[jax.Array, tuple[PyTree, Metrics]]:
    """Returns the loss, the new model state and the metrics of a batch."""
    model = self._module.merged(params, state, key)
    _set_mode(model, train)
    for path, layer in nnx.iter_modules(model) if self._frozen else ():
      if isinstance(layer, nnx.BatchNorm):
        own = tuple(map(str, path))
        if self._keeps_statistics(params, own, own):
          _set_mode(layer, False)
    more = (
      {'rngs': nnx.Rngs(jax.random.fold_in(key, 1 << 30))}
      if self._takes_rngs
      else {}
    )
    loss, metrics = _with_metrics(self._loss(model, batch, **more))
    return loss, (self._module.statistics(model) if train else state, metrics)


def _is_sown(collection: PyTree) -> bool:
  """Returns whether `Module.sow` made it, which appends to tuples."""
  values = jax.tree.leaves(collection, lambda x: type(x) is tuple)
  return all(type(x) is tuple for x in values)


class LinenTask(_Adapter):
  """A task made of a Flax Linen module, a loss function and batches.

  The 'params' collection holds the parameters. Other collections, such as
  'batch_stats', are the model state; sown values last for one call of the loss.

  Example:
    >>> def loss(model, batch, train):
    ...   return jnp.mean((model(batch['x'])[:, 0] - batch['y']) ** 2)
    >>> task = tasks.LinenTask(linen.Dense(1), loss, batches)
    >>> params, state = task.init(jax.random.key(0))
    >>> task.module(params, state)(jnp.ones((8, 2))).shape
    (8, 1)
  """

  def __init__(
    self,
    module: linen.Module,
    loss: Callable[[linen.Module, PyTree, bool], Loss],
    batches: Batches,
    *,
    example: PyTree = None,
    frozen: Callable[[str], bool] | None = None,
    batch_tokens: Callable[[PyTree], int] | None = None,
    sharding_rules: Rules | None = None,
    axis_rules: AxisRules = (),
    describe_data: Callable[[], tuple[str, int]] | None = None,
  ):
    """Allocates nothing and reads no data.

    Args:
      module: The unbound module.
      loss: Maps `(model, batch, train)` to the mean loss, or to the mean loss
        and a dictionary of scalar metrics. `model` is bound to its variables
        and random streams, so it can be called directly.
      batches: Maps `(split, lease)` to batches; see `base.Task.batches`.
      example: The batch with which the module is initialized. By default it is
        the first training batch, which the syncer then has to read too.
      frozen: Says whether the parameter at a path, such as 'Dense_0/kernel', is
        frozen.
      batch_tokens: Counts the tokens in a batch. By default, rows are counted.
      sharding_rules: Maps patterns of paths to a mesh axis for each dimension.
      axis_rules: Maps the names in partitioning annotations to mesh axes.
      describe_data: Returns the data's key and its rows; see `base.Task`.

    Raises:
      UserError: An argument is not of the kind described here.
    """
    super().__init__(
      batches, frozen, batch_tokens, sharding_rules, axis_rules, describe_data
    )
    expected = 'an instance of a flax.linen.Module'
    _require(isinstance(module, linen.Module), 'module', repr(module), expected)
    self._module = module
    self._loss = loss
    if example is not None:
      self._example = example

  @functools.cached_property
  def _example(self) -> PyTree:
    with jax.ensure_compile_time_eval():  # `init` is usually being traced.
      for batch in entry.training(self, Lease(0, 1, 0, -1)):
        return batch
    where = "batches('train', lease)"
    raise UserError([Problem(where, 'no batch', 'batches without end', '')])

  def _annotations(self) -> dict[str, tuple[PyTree, int]]:
    initialize = linen.init(self._loss, self._module)
    variables = jax.eval_shape(
      lambda: initialize(jax.random.key(0), self._example, True)
    )
    boxes = jax.tree.leaves_with_path(
      variables.get('params', {}), lambda x: isinstance(x, linen.Partitioned)
    )
    return {
      jax.tree_util.keystr(path, simple=True, separator='/'): (
        [dict(getattr(x, 'rules', None) or ()).get(y, y) for y in x.names],
        x.value.ndim,
      )
      for path, x in boxes
      if isinstance(x, linen.Partitioned)
    }

  def init(self, key: jax.Array) -> tuple[PyTree, PyTree]:
    """Returns the parameters, and the other collections by name."""
    initialize = linen.init(self._loss, self._module)
    variables = linen.meta.unbox(initialize(key, self._example, True))
    params = variables.pop('params', {})
    self._check_frozen(params)
    return params, {k: x for k, x in variables.items() if not _is_sown(x)}

  def module(self, params: PyTree, state: PyTree = None) -> linen.Module:
    """Returns the module, bound to these values."""
    return self._module.bind({'params': params, **(state or {})})

  def loss(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    train: bool,
  ) -> tuple[jax.Array, tuple[PyTree, Metrics]]:
    """Returns the loss, the new model state and the metrics of a batch."""
    mutable = linen.DenyList('params')
    apply = linen.apply(self._loss, self._module, mutable=mutable)
    # Linen derives every stream that is not given, such as 'dropout', from it.
    with linen.intercept_methods(functools.partial(self._intercept, params)):
      result, updated = apply(
        {'params': params, **state}, batch, train, rngs={'params': key}
      )
    loss, metrics = _with_metrics(result)
    return loss, ({k: updated[k] for k in state} if train else state, metrics)

  def _intercept(
    self,
    params: PyTree,
    call: Callable[..., PyTree],
    args: tuple[PyTree, ...],
    kwargs: dict[str, PyTree],
    context: linen.module.InterceptorContext,
  ) -> PyTree:
    """Makes a frozen BatchNorm layer use its pretrained statistics."""
    layer = context.module
    if not (
      # A subclass has other arguments, and its call of this method comes here too.
      getattr(context.orig_method, 'func', None)
      is inspect.unwrap(linen.BatchNorm.__call__)
      and self._keeps_statistics(
        params, layer.path, ('batch_stats', *layer.path)
      )
    ):
      return call(*args, **kwargs)
    # Linen takes the mode from the attribute or from the call, but never from both.
    object.__setattr__(layer, 'use_running_average', None)
    return call(*args[:1], **kwargs | {'use_running_average': True})
