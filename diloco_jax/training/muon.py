"""Applies Optax's Muon to the hidden matrices of a model, on any mesh.

References: Jordan et al., https://kellerjordan.github.io/posts/muon/, and
MuLoCo (arXiv 2505.23725) for Muon as the inner optimizer of DiLoCo.
"""

from collections.abc import Mapping
import math
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from optax.contrib import MuonDimensionNumbers

from diloco_jax.algorithm import tensors as tensors_lib
from diloco_jax.pytrees import PyTree
from diloco_jax.training import sharding
from diloco_jax.training import whole_matrices
from diloco_jax.training.options import InnerOptions

Shape = tuple[int, ...]

# These are the defaults of Optax's Newton-Schulz iteration.
_COEFFICIENTS = 3.4445, -4.775, 2.0315
_ITERATIONS = 5
_EPSILON = 1e-8


def matrix_axes(
  params: PyTree, tensors: str = tensors_lib.AUTO
) -> dict[str, MuonDimensionNumbers | None]:
  """Returns the matrix axes of each parameter by name, or None for AdamW.

  A convolution kernel is one matrix from its window and input channels to its
  output channels. Leading axes, such as those of stacked layers and experts,
  index matrices that are orthogonalized separately.
  """
  shapes = {
    _name(path): x.shape for path, x in jax.tree.leaves_with_path(params)
  }
  return {
    name: MuonDimensionNumbers(x.where('i'), x.where('o'))
    if x.role == tensors_lib.HIDDEN
    else None
    for name, x in tensors_lib.described(shapes, tensors).items()
  }


def _name(path: tuple[object, ...]) -> str:
  return jax.tree_util.keystr(path, simple=True, separator='/')


def _orthogonalized(matrix: jax.Array) -> jax.Array:
  """Returns the result of Optax's Newton-Schulz iteration."""
  tx = optax.contrib.scale_by_muon(
    beta=0.0, nesterov=False, weight_dimension_numbers=MuonDimensionNumbers()
  )
  result: PyTree = tx.update(matrix, tx.init(matrix))[0]
  return cast(jax.Array, result)


def _orthogonalized_in_bf16(matrix: jax.Array) -> jax.Array:
  """Rounds only the factors of each product, as a TPU does by default.

  Rounding the iterate itself would drown its small singular values.
  """

  def product(x: jax.Array, y: jax.Array) -> jax.Array:
    x, y = x.astype(jnp.bfloat16), y.astype(jnp.bfloat16)
    return jnp.matmul(x, y, preferred_element_type=jnp.float32)

  if matrix.shape[0] > matrix.shape[1]:
    return _orthogonalized_in_bf16(matrix.T).T
  linear, cubic, quintic = _COEFFICIENTS
  x: jax.Array = matrix / (jnp.linalg.norm(matrix) + _EPSILON)
  for _ in range(_ITERATIONS):
    gram = product(x, x.T)
    x = linear * x + product(cubic * gram + quintic * product(gram, gram), x)
  return x


def _gain(shape: Shape, axes: MuonDimensionNumbers) -> float:
  """Returns the factor by which Optax's Muon scales a matrix of this shape."""
  inputs, outputs = (np.prod(np.take(shape, side)) for side in axes)
  return math.sqrt(max(1, outputs / inputs))


def _muon_by_matrix(
  options: InnerOptions,
  axes: Mapping[str, MuonDimensionNumbers],
  shardings: PyTree,
) -> optax.GradientTransformation:
  """Returns `optax.contrib.muon`, with each matrix orthogonalized on one device.

  `shardings` is None for an island that has only one device.
  """
  beta = options.muon_momentum
  function = _orthogonalized_in_bf16 if options.muon_bf16 else _orthogonalized
  where = {_name(k): x for k, x in jax.tree.leaves_with_path(shardings)}

  def update(
    grads: PyTree, state: PyTree, params: PyTree = None
  ) -> tuple[PyTree, PyTree]:
    del params
    mu = optax.tree.update_moment(grads, state.mu, beta, 1)
    count = optax.safe_increment(state.count)
    nesterov = optax.tree.update_moment(
      optax.tree.bias_correction(grads, beta, count),
      optax.tree.bias_correction(mu, beta, optax.safe_increment(count)),
      beta,
      1,
    )
    tensors = {_name(k): x for k, x in jax.tree.leaves_with_path(nesterov)}
    if where:
      results = whole_matrices.apply(
        function, tensors, axes, where, sharding.AXES
      )
    else:
      results = {
        k: whole_matrices.apply_locally(function, x, axes[k])
        for k, x in tensors.items()
      }
    scaled = [_gain(x.shape, axes[k]) * results[k] for k, x in tensors.items()]
    updates = jax.tree.unflatten(jax.tree.structure(grads), scaled)
    return updates, state._replace(count=count, mu=mu)

  learning_rate = options.muon_lr / options.lr
  muon = optax.chain(
    optax.GradientTransformation(optax.contrib.scale_by_muon().init, update),
    optax.identity(),
    optax.add_decayed_weights(options.weight_decay),
    optax.scale_by_learning_rate(learning_rate),
  )
  # The identity and the unused AdamW give the state the layout of Optax's, so that
  # a checkpoint loads on any number of devices.
  return optax.partition(
    {'muon': muon, 'adam': optax.adamw(learning_rate)},
    lambda params: jax.tree.map(lambda _: 'muon', params),
  )


def with_fallback(
  options: InnerOptions,
  fallback: optax.GradientTransformation,
  tensors: str = tensors_lib.AUTO,
  shardings: PyTree = None,
) -> optax.GradientTransformation:
  """Returns Muon for hidden matrices and `fallback` for other parameters.

  The updates are divided by `options.lr`, so that one schedule scales both.
  Optax's own fallback is not used, because it adds Nesterov momentum to Adam
  and cannot exempt norms and embeddings from weight decay. With the `shardings`
  of the parameters, the devices divide the matrices among themselves.
  """
  # Optax calls `labels` first. Muon sees only the hidden matrices, whose axes
  # cannot be inferred without their siblings.
  axes: dict[str, MuonDimensionNumbers] = {}

  def dimension_numbers(params: PyTree) -> PyTree:
    return jax.tree.map_with_path(lambda path, _: axes[_name(path)], params)

  def labels(params: PyTree) -> PyTree:
    found = matrix_axes(params, tensors)
    axes.update({name: x for name, x in found.items() if x})
    return jax.tree.map_with_path(
      lambda path, _: 'muon' if found[_name(path)] else 'adamw', params
    )

  muon = optax.contrib.muon(
    options.muon_lr / options.lr,
    beta=options.muon_momentum,
    weight_decay=options.weight_decay,
    muon_weight_dimension_numbers=dimension_numbers,
  )
  if any(sharding.island_size(x.mesh) > 1 for x in jax.tree.leaves(shardings)):
    muon = _muon_by_matrix(options, axes, shardings)
  elif options.muon_bf16:
    muon = _muon_by_matrix(options, axes, None)
  return optax.partition({'muon': muon, 'adamw': fallback}, labels)
