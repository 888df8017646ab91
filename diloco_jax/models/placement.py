"""Where a model's arrays lie on the mesh: hints to JAX's partitioner.

They count where a mesh is in JAX's context, and do nothing elsewhere.
"""

import math

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec

# Axes that split a batch by rows.
ROWS = ('data', 'fsdp', 'expert')
# A program that holds all islands maps the model over this axis.
ISLAND = 'island'


def rows(x: jax.Array) -> jax.Array:
  """Activations [B, ...]: split by rows, whole in every other dimension.

  So a matrix that is split along fsdp is gathered where it is used. Without
  these words the partitioner may gather the activations instead.
  """
  return _placed(x, ROWS)


def _device_kind() -> str:
  device = jax.sharding.get_abstract_mesh().abstract_device
  return str((device or jax.devices()[0]).device_kind)


def is_on_tpu() -> bool:
  """Returns whether the program that is being traced is for TPUs."""
  return _device_kind().startswith('TPU')


def is_on_gpu() -> bool:
  """Returns whether the program that is being traced is for GPUs."""
  return _device_kind() != 'cpu' and not is_on_tpu()


def row_shards(count: int) -> int:
  """Returns the number of shards of `count` rows; 1 if they do not divide."""
  sizes = jax.sharding.get_abstract_mesh().shape
  shards = math.prod(sizes.get(axis, 1) for axis in ROWS)
  return 1 if count % shards else shards


def copies_for_rows(x: jax.Array, shards: int, *axes: str | None) -> jax.Array:
  """Stacks a copy of a parameter for each shard of the rows, on its devices."""
  copies = jnp.broadcast_to(_placed(x, *axes), (shards, *x.shape))
  return _placed(copies, ROWS if shards > 1 else None, *axes)


def by_expert(x_ExBxCxD: jax.Array) -> jax.Array:
  """What experts work on: each expert's tokens are where the expert is."""
  return _placed(x_ExBxCxD, 'expert', ('data', 'fsdp'))


def without_fsdp(x: jax.Array, *axes: str | None) -> jax.Array:
  """A parameter, gathered along fsdp: its other axes are named."""
  return _placed(x, *axes)


def _placed(x: jax.Array, *axes: str | tuple[str, ...] | None) -> jax.Array:
  mesh = jax.sharding.get_abstract_mesh()
  is_foreign = not set(jax.tree.leaves(axes)) <= set(mesh.axis_names)
  if mesh.empty or mesh.size == 1 or is_foreign:
    return x
  return jax.lax.with_sharding_constraint(
    x, NamedSharding(mesh, PartitionSpec(*axes))
  )
