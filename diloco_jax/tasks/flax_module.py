"""A Flax nnx module as plain pytrees: parameters, other state, and back."""

from collections.abc import Callable, Mapping
import re
from typing import Any

from flax import nnx
from flax import traverse_util
import jax
import jax.numpy as jnp

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree


def _names(path: tuple[Any, ...]) -> tuple[str, ...]:
  """Layers are numbered by strings: a checkpoint knows no other keys."""
  return tuple(str(part) for part in path)


def _value(leaf: PyTree) -> PyTree:
  """A module may hold arrays without a variable around them."""
  return leaf.get_value() if isinstance(leaf, nnx.Variable) else leaf


def _flat(state: PyTree) -> dict[tuple[str, ...], PyTree]:
  return {_names(path): _value(x) for path, x in nnx.to_flat_state(state)}


class _Stream(nnx.RngStream):
  """Yields the same keys as Flax's stream, but is traced in linear time.

  Flax asks the traced counter for its sharding at every draw, and JAX walks the
  whole trace to write the message of the error that Flax then discards.
  """

  def __call__(self) -> jax.Array:
    count = self.count.get_value()
    self.count.set_value(count + 1)
    return jax.random.fold_in(self.key.get_value(), count)


def _rngs(key: jax.Array) -> nnx.Rngs:
  """Streams other than `params`, such as `dropout`, use the default one."""
  rngs = nnx.Rngs(jax.random.fold_in(key, 1 << 30))
  rngs.params = _Stream(key, tag='params')
  return rngs


class FlaxModule[M: nnx.Module]:
  """Makes a module, and puts it together again from nested dicts."""

  def __init__(self, make: Callable[[nnx.Rngs], M]):
    """Allocates nothing. make: the module from its random streams."""

    def unsharded(rngs: nnx.Rngs) -> M:
      with nnx.use_eager_sharding(False):  # The trainer places the parameters.
        return make(rngs)

    self._make = unsharded

    def split() -> PyTree:
      # Flax takes a plain array attribute for data, but a traced one for a
      # static value, which would then leak out of the trace.
      nnx.register_data_type(type(jnp.zeros(())))
      return nnx.split(unsharded(_rngs(jax.random.key(0))))

    self._graph, self._abstract = jax.eval_shape(split)
    others = nnx.Not((nnx.Param, nnx.RngState))
    self._state_paths = list(_flat(nnx.filter_state(self._abstract, others)))
    self._stream_paths = list(
      _flat(nnx.filter_state(self._abstract, nnx.RngKey))
    )

  def init(self, key: jax.Array) -> tuple[Any, Any]:
    """(parameters, running statistics), as nested dicts of f32 arrays."""
    module = self._make(_rngs(key))
    params = traverse_util.unflatten_dict(_flat(nnx.state(module, nnx.Param)))
    return params, self.statistics(module)

  def statistics(self, module: M) -> Any:
    """Returns all variables but parameters, random streams and sown values."""
    flat = _flat(nnx.state(module))
    return traverse_util.unflatten_dict({x: flat[x] for x in self._state_paths})

  def annotations(self) -> dict[str, tuple[PyTree, int]]:
    """Returns the partition spec and the rank of each annotated parameter."""
    params = nnx.filter_state(self._abstract, nnx.Param)
    specs = _flat(nnx.get_partition_spec(params))
    return {
      '/'.join(path): (spec, x.ndim)
      for path, x in _flat(params).items()
      if hasattr(x, 'ndim')
      and (spec := getattr(specs[path], 'spec', specs[path]))
    }

  def present(self, rules: Mapping[str, Any]) -> dict[str, Any]:
    """Of sharding rules for every variant, those that find a parameter."""
    names = ['/'.join(_names(x)) for x, _ in nnx.to_flat_state(self._abstract)]
    return {
      pattern: axes
      for pattern, axes in rules.items()
      if any(re.search(pattern, name) for name in names)
    }

  def merged(
    self, params: Any, statistics: Any = None, key: jax.Array | None = None
  ) -> M:
    """Returns the module with these values in it.

    Args:
      params: The parameters, as `init` returns them.
      statistics: The other variables, as `init` returns them.
      key: Seeds the module's random streams, each differently. None is a fixed
        key.

    Raises:
      UserError: The value of a variable is missing.
    """
    # By name: lists of ten and more layers are in another order as strings.
    flat = traverse_util.flatten_dict(params)
    flat |= traverse_util.flatten_dict(statistics or {})

    def filled(path: tuple[str | int, ...], leaf: PyTree) -> PyTree:
      names, like = _names(path), _value(leaf)
      if isinstance(leaf, nnx.RngKey):
        stream = jax.random.fold_in(
          jax.random.key(0) if key is None else key,
          self._stream_paths.index(names),
        )
        # Layers that are stacked by `nnx.vmap` have one key each.
        value = jax.random.split(stream, like.shape)
      elif isinstance(leaf, nnx.RngCount):
        value = jnp.zeros(like.shape, like.dtype)
      elif names in flat:
        value = flat[names]
      else:
        expected = 'a value for every variable of the module'
        fix = 'pass the model state as well as the parameters'
        raise UserError([Problem('/'.join(names), 'nothing', expected, fix)])
      return leaf.replace(value) if isinstance(leaf, nnx.Variable) else value

    return nnx.merge(self._graph, nnx.map_state(filled, self._abstract))
