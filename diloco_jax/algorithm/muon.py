"""Muon, for the config's inner optimizer and for the methods of the gallery.

It has the updates and the state of `optax.contrib.muon`. A trainer also tells it
where the parameters are, so that it can use their devices well.

References: Jordan et al., https://kellerjordan.github.io/posts/muon/, and
MuLoCo (arXiv 2505.23725) for Muon as the inner optimizer of DiLoCo.
"""

from collections.abc import Callable, Mapping
import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from optax.contrib import MuonDimensionNumbers

from diloco_jax.algorithm import fragments
from diloco_jax.algorithm import tensors as tensors_lib
from diloco_jax.algorithm import whole_matrices
from diloco_jax.algorithm.whole_matrices import Tensors
from diloco_jax.pytrees import PyTree

Axes = Mapping[str, MuonDimensionNumbers | None]
Described = Mapping[str, tensors_lib.Tensor]

# These are the defaults of Optax's Newton-Schulz iteration.
_COEFFICIENTS = 3.4445, -4.775, 2.0315
_ITERATIONS = 5
_EPSILON = 1e-8


class Hardware(NamedTuple):
  """How the devices orthogonalize. By default, they do it as Optax does.

  Attributes:
    bf16: Whether the factors of each product are rounded to bfloat16.
    params: The name, shape and sharding of each parameter. Those that are listed
      are stacked by shape, and divided among their devices.
    mesh_axes: The axes of their mesh that divide the work.
  """

  bf16: bool = False
  params: frozenset[tuple[str, tuple[int, ...], jax.NamedSharding]] = (
    frozenset()
  )
  mesh_axes: tuple[str, ...] = ()


# `with hardware(Hardware(...))` reaches Muon inside any other transformation.
hardware = jax.make_user_context(Hardware())


def matrix_axes(described: Described) -> Axes:
  """Returns the matrix axes of each parameter by name, or None for AdamW.

  A convolution kernel is one matrix from its window and input channels to its
  output channels. Leading axes, such as those of stacked layers and experts,
  index matrices that are orthogonalized separately.
  """
  return {
    name: MuonDimensionNumbers(x.where('i'), x.where('o'))
    if x.role == tensors_lib.HIDDEN
    else None
    for name, x in described.items()
  }


def _orthogonalized(matrix: jax.Array, *, bf16: bool) -> jax.Array:
  """Returns the result of the Newton-Schulz iteration.

  With `bf16`, only the factors of each product are rounded, as a TPU does by
  default. Rounding the iterate itself would drown its small singular values.
  """
  if matrix.shape[0] > matrix.shape[1]:
    return _orthogonalized(matrix.T, bf16=bf16).T
  linear, cubic, quintic = _COEFFICIENTS

  def product(x: jax.Array, y: jax.Array) -> jax.Array:
    if bf16:
      x, y = x.astype(jnp.bfloat16), y.astype(jnp.bfloat16)
    return jnp.matmul(x, y, preferred_element_type=matrix.dtype)

  def iterate(_: int, x: jax.Array) -> jax.Array:
    gram = product(x, x.T)
    return linear * x + product(cubic * gram + quintic * product(gram, gram), x)

  start = matrix / (jnp.linalg.norm(matrix) + _EPSILON)
  result: jax.Array = jax.lax.fori_loop(
    0, _ITERATIONS, iterate, start, unroll=bf16
  )
  return result


def _all_orthogonalized(
  tensors: Tensors, axes: Mapping[str, MuonDimensionNumbers]
) -> Tensors:
  found: Hardware = hardware.value
  function = functools.partial(_orthogonalized, bf16=found.bf16)
  # A user's transformation may have renamed or reshaped the parameters.
  shardings = {
    name: sharding
    for name, shape, sharding in found.params
    if name in tensors and tensors[name].shape == shape
  }
  # Inside another `shard_map`, the shardings no longer describe the arrays.
  is_mapped = bool(jax.sharding.get_abstract_mesh().manual_axes)
  if tensors and shardings.keys() == tensors.keys() and not is_mapped:
    return whole_matrices.apply(
      function, tensors, axes, shardings, found.mesh_axes
    )
  return {
    name: whole_matrices.apply_locally(function, x, axes[name])
    for name, x in tensors.items()
  }


def _gain(shape: tuple[int, ...], axes: MuonDimensionNumbers) -> float:
  """Returns the factor by which Optax's Muon scales a matrix of this shape."""
  inputs, outputs = (np.prod(np.take(shape, side)) for side in axes)
  return math.sqrt(max(1, outputs / inputs))


def muon(
  learning_rate: optax.ScalarOrSchedule,
  momentum: float,
  weight_decay: float,
  axes: Axes | None = None,
) -> optax.GradientTransformation:
  """Returns Muon for all tensors that it is given.

  Args:
    learning_rate: A number or a schedule.
    momentum: The decay of the Nesterov momentum.
    weight_decay: The decoupled weight decay.
    axes: The matrix axes by name. By default, each tensor maps its rows to its
      columns.
  """

  def update(
    grads: PyTree, state: PyTree, params: PyTree = None
  ) -> tuple[PyTree, PyTree]:
    del params
    mu = optax.tree.update_moment(grads, state.mu, momentum, 1)
    count = optax.safe_increment(state.count)
    nesterov = optax.tree.update_moment(
      optax.tree.bias_correction(grads, momentum, count),
      optax.tree.bias_correction(mu, momentum, optax.safe_increment(count)),
      momentum,
      1,
    )
    tensors = fragments.by_name(nesterov)
    own = {k: (axes or {}).get(k) or MuonDimensionNumbers() for k in tensors}
    results = _all_orthogonalized(tensors, own)
    scaled = [_gain(x.shape, own[k]) * results[k] for k, x in tensors.items()]
    updates = jax.tree.unflatten(jax.tree.structure(grads), scaled)
    return updates, state._replace(count=count, mu=mu)

  chain = optax.chain(
    optax.GradientTransformation(optax.contrib.scale_by_muon().init, update),
    optax.identity(),
    optax.add_decayed_weights(weight_decay),
    optax.scale_by_learning_rate(learning_rate),
  )
  # The identity and the unused AdamW give the state the layout of Optax's, which is
  # that of stored checkpoints.
  return optax.partition(
    {'muon': chain, 'adam': optax.adamw(learning_rate)},
    lambda params: jax.tree.map(lambda _: 'muon', params),
  )


def with_description(
  make: Callable[[Described], optax.GradientTransformation], tensors: str
) -> optax.GradientTransformation:
  """Returns the optimizer that `make` builds from the description of a model.

  That of a tensor depends on its siblings, which `optax.partition` hides.
  """

  def init(params: PyTree) -> PyTree:
    return make(fragments.describe(params, tensors)).init(params)

  def update(grads: PyTree, state: PyTree, params: PyTree = None) -> PyTree:
    return make(fragments.describe(grads, tensors)).update(grads, state, params)

  return optax.GradientTransformation(init, update)
