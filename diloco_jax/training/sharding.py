"""Meshes, and from parameter names to mesh axes."""

from collections.abc import Iterable, Mapping, Sequence
import functools
import math
import re
from typing import Any

import jax
from jax.experimental import mesh_utils
from jax.sharding import AbstractDevice
from jax.sharding import AbstractMesh
from jax.sharding import AxisType
from jax.sharding import Mesh
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec
from jax.sharding import Sharding
import numpy as np

from diloco_jax import algorithm
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.errors import check_all
from diloco_jax.pytrees import PyTree
from diloco_jax.training import local_shards
from diloco_jax.training import topologies
from diloco_jax.training.options import MeshOptions as MeshOptions

AXES = ('data', 'fsdp', 'tensor', 'expert')
ISLAND = 'island'  # The additional axis of `one_program`.
BATCH_AXES = ('data', 'fsdp', 'expert')
HOST_MEMORY = 'pinned_host'  # JAX's word for what devices read by themselves

Rules = Mapping[str, tuple[str | tuple[str, ...] | None, ...]]


def axis_sizes(options: MeshOptions, devices: int) -> tuple[int, ...]:
  """The size of every axis, for a number of devices.

  Raises:
    UserError: the mesh does not divide the devices.
  """
  given = [size for size in options.sizes if size != -1]
  open_axes = len(options.sizes) - len(given)
  fixed = math.prod(given)
  possible = all(size >= 1 for size in given) and open_axes <= 1
  whole = possible and devices % fixed == 0
  if not whole or (open_axes == 0 and fixed != devices):
    shape = ' x '.join(
      f'{axis}={size}' for axis, size in zip(AXES, options.sizes, strict=True)
    )
    raise UserError(
      [
        Problem(
          'mesh',
          shape,
          f'sizes whose product is the {devices} devices of an island',
          'change the sizes; one of them may be -1 for all the others',
        )
      ]
    )
  rest = devices // fixed
  return tuple(rest if size == -1 else size for size in options.sizes)


def has_own_memory(devices: Iterable[jax.Device]) -> bool:
  """Returns whether these are accelerators that can also use pinned host memory."""
  local = next(x for x in devices if x.process_index == jax.process_index())
  kinds = {memory.kind for memory in local.addressable_memories()}
  return local.platform != 'cpu' and HOST_MEMORY in kinds


def check_offload(devices: Iterable[Any]) -> None:
  """Raises UserError where one of this process cannot read its memory."""
  for device in devices:
    if device.process_index != jax.process_index():
      continue
    kinds = [memory.kind for memory in device.addressable_memories()]
    if HOST_MEMORY not in kinds:
      raise UserError(
        [
          Problem(
            'mesh.offload',
            f'True, on {device.platform} with {", ".join(kinds)}',
            f'devices with {HOST_MEMORY} memory',
            'leave it False: the exchange is then kept on the devices',
          )
        ]
      )


def _abstract_device(topology: str) -> AbstractDevice:
  kind = topologies.find(topology).chip.device_kind
  platform = 'tpu' if topologies.tpu(topology) else 'gpu'
  return AbstractDevice(kind, num_cores=1, platform=platform)


def make_mesh(
  options: MeshOptions,
  devices: Sequence[Any] | int | Mesh | AbstractMesh | None = None,
) -> Mesh | AbstractMesh:
  """The mesh of one island. Raises UserError where the options do not fit.

  Args:
    options: size of each axis.
    devices: of the island; None: all there are; a number: a mesh for shapes
      alone, on which nothing runs. A mesh is returned as it is.
  """
  if isinstance(devices, Mesh | AbstractMesh):
    return devices
  devices = jax.devices() if devices is None else devices
  if options.offload and not isinstance(devices, int):
    check_offload(devices)
  count = devices if isinstance(devices, int) else len(devices)
  return _mesh(options, devices, axis_sizes(options, count), AXES)


def make_program_mesh(
  options: MeshOptions, islands: int, devices: Sequence[jax.Device] | int
) -> Mesh | AbstractMesh:
  """Spreads all islands over the devices that `options` leaves. Raises UserError."""
  count = devices if isinstance(devices, int) else len(devices)
  fixed = math.prod(x for x in options.sizes if x > 0)
  ways = 1 if count % fixed else math.gcd(islands, count // fixed)
  sizes = ways, *axis_sizes(options, count // ways)
  return _mesh(options, devices, sizes, (ISLAND, *AXES))


def _mesh(
  options: MeshOptions,
  devices: Sequence[jax.Device] | int,
  sizes: tuple[int, ...],
  axes: tuple[str, ...],
) -> Mesh | AbstractMesh:
  types = (AxisType.Auto,) * len(axes)
  if isinstance(devices, int):
    # A model chooses its kernels by the device.
    device = _abstract_device(options.topology) if options.topology else None
    return AbstractMesh(sizes, axes, axis_types=types, abstract_device=device)
  # In the order in which the devices are wired, where that is known.
  wired = mesh_utils.create_device_mesh(
    sizes, list(devices), allow_split_physical_axes=True
  )
  return Mesh(wired, axes, axis_types=types)


def _rule_problems(names: Sequence[str], rules: Rules) -> list[Problem]:
  """Rules that find no parameter, and those that find one together."""
  problems = []
  pairs = {}  # of rules -> the first parameter that both find
  used = set()
  for name in names:
    found = [pattern for pattern in rules if re.search(pattern, name)]
    used.update(found)
    if len(found) > 1:
      pairs.setdefault((found[0], found[1]), name)
  for (first, second), name in pairs.items():
    problems.append(
      Problem(
        f'sharding rule {second!r}',
        f'{name}, which {first!r} finds too',
        'one rule for a parameter',
        'make one of the patterns narrower',
      )
    )
  problems += [
    Problem(
      f'sharding rule {pattern!r}',
      'no parameter',
      f'a pattern in a path, such as {names[0]}',
      'correct the pattern, or remove the rule',
    )
    for pattern in rules
    if pattern not in used
  ]
  return problems


def _spec(
  name: str, rank: int, rules: Rules
) -> tuple[PartitionSpec, list[Problem]]:
  for pattern, axes in rules.items():
    if re.search(pattern, name):
      where = f'sharding rule {pattern!r}'
      if len(axes) != rank:
        expected = f'{rank}, the dimensions of {name}'
        problem = Problem(where, f'{len(axes)} axes', expected, '')
        return PartitionSpec(), [problem]
      unknown = [str(x) for x in jax.tree.leaves(tuple(axes)) if x not in AXES]
      if unknown:
        expected = f'None or one of {", ".join(AXES)}'
        problem = Problem(where, ', '.join(unknown), expected, '')
        return PartitionSpec(), [problem]
      return PartitionSpec(*axes), []
  return PartitionSpec(), []  # no rule: every device holds the whole


def _indivisible(
  name: str, shape: tuple[int, ...], spec: PartitionSpec, mesh: Mesh
) -> list[Problem]:
  return [
    Problem(
      f'mesh.{axis}',
      str(mesh.shape[axis]),
      f'a divisor of {size}, a dimension of {name} {tuple(shape)}',
      f'choose another mesh.{axis}, or change that dimension, such as model.width or model.vocab',
    )
    for size, axes in zip(shape, map(jax.tree.leaves, spec), strict=False)
    if size % math.prod(mesh.shape[x] for x in axes)
    for axis in axes
  ]


def param_shardings(shapes: Any, mesh: Mesh, rules: Rules) -> Any:
  """A NamedSharding for every parameter.

  Args:
    shapes: pytree of arrays or ShapeDtypeStructs.
    mesh: of the island.
    rules: pattern of a parameter's path -> mesh axis of each dimension.

  Raises:
    UserError: a rule finds no parameter, or one that another finds too; a
      dimension is not divisible by its axis. All of them are named.
  """
  names = algorithm.leaf_names(shapes)
  problems = _rule_problems(names, rules)

  def choose(path: Any, leaf: Any) -> NamedSharding:
    name = jax.tree_util.keystr(path, simple=True, separator='/')
    spec, wrong = _spec(name, len(leaf.shape), rules)
    problems.extend(wrong)
    problems.extend(_indivisible(name, leaf.shape, spec, mesh))
    return NamedSharding(mesh, spec)

  chosen = jax.tree_util.tree_map_with_path(choose, shapes)
  if problems:
    raise UserError(problems)
  return chosen


def like_params(
  tree: Any, params: Any, shardings: Any, mesh: Mesh | AbstractMesh
) -> Any:
  """Shardings of an optimizer's state: moments as their parameters.

  A leaf whose path ends in the path of a parameter of the same shape is
  sharded as that parameter; every other leaf is replicated.
  """
  by_path = {}
  for (path, leaf), (_, sharding) in zip(
    jax.tree_util.tree_flatten_with_path(params)[0],
    jax.tree_util.tree_flatten_with_path(shardings)[0],
    strict=True,
  ):
    by_path[jax.tree_util.keystr(path)] = (leaf.shape, sharding)
  replicated = NamedSharding(mesh, PartitionSpec())

  def choose(path: Any, leaf: Any) -> NamedSharding:
    for start in range(len(path)):
      shape, sharding = by_path.get(
        jax.tree_util.keystr(path[start:]), (None, None)
      )
      if shape == leaf.shape:
        return sharding
    return replicated

  return jax.tree_util.tree_map_with_path(choose, tree)


def whole_bytes(tree: PyTree) -> int:
  """Returns the size of a tree of arrays or shapes, however it is sharded."""
  return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


def device_bytes(tree: Any) -> int:
  """What one device holds of a tree of arrays or shapes with shardings."""
  return sum(
    math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize
    for x in jax.tree.leaves(tree)
  )


def gather_fsdp(params: Any, shardings: Any) -> Any:
  """Inside jit: parameters whole along `fsdp`, as a layer needs them.

  Said aloud, because the partitioner may choose otherwise: to split the
  features of activations as the parameters are, and gather the whole batch.
  The gradient of a gathered parameter is summed over the batch's parts.
  """

  def gather(x: jax.Array, sharding: NamedSharding) -> jax.Array:
    if 'fsdp' not in jax.tree.leaves(tuple(sharding.spec)):
      return x
    spec = [
      tuple(y for y in jax.tree.leaves(axes) if y != 'fsdp') or None
      for axes in sharding.spec
    ]
    return jax.lax.with_sharding_constraint(
      x, NamedSharding(sharding.mesh, PartitionSpec(*spec))
    )

  return jax.tree.map(gather, params, shardings)


def fresh(x: Any, sharding: Sharding, dtype: Any = None) -> jax.Array:
  """An array onto devices, as a buffer of its own that may be donated.

  Host values are copied first: on CPU, JAX takes aligned memory of NumPy as it
  is, whatever `may_alias` says, and elsewhere it may still read it after the
  call. Who wrote to that memory later would write into the parameters.
  """
  if not isinstance(x, jax.Array):
    if not sharding.is_fully_addressable:
      return jax.make_array_from_callback(
        np.shape(x), sharding, lambda index: np.array(x[index], dtype)
      )
    return jax.device_put(np.array(x, dtype), sharding)
  return jax.device_put(x, sharding, may_alias=False)


def put(values: Any, shapes: Any, shardings: Any) -> Any:
  """Host or device arrays onto a mesh, as `fresh` buffers."""

  def place(x: Any, like: Any, sharding: NamedSharding) -> jax.Array:
    assert np.shape(x) == like.shape, (np.shape(x), like.shape)
    return fresh(x, sharding, like.dtype)

  return jax.tree.map(place, values, shapes, shardings)


def batch_sharding(mesh: Mesh | AbstractMesh) -> NamedSharding:
  """The leading dimension over the data axes."""
  return NamedSharding(mesh, PartitionSpec(BATCH_AXES))


def island_size(mesh: Mesh | AbstractMesh) -> int:
  """Returns the number of devices that each island has."""
  return math.prod(mesh.shape[axis] for axis in AXES)


def batch_parts(mesh: Mesh | AbstractMesh) -> int:
  """Into how many parts a batch is split."""
  return math.prod(mesh.shape[axis] for axis in BATCH_AXES)


def is_on_host(batch: PyTree) -> bool:
  return all(type(x) is np.ndarray for x in jax.tree.leaves(batch))


def place_batch(batch: Any, sharding: Sharding) -> Any:
  """A batch onto the mesh; every process has all of it, and puts its part."""
  if sharding.is_fully_addressable:
    return jax.device_put(batch, sharding)
  return jax.tree.map(
    lambda x: (
      x if isinstance(x, jax.Array) else local_shards.place(x, sharding)
    ),
    batch,
  )


def check_batch(batch: int, accumulate: int, mesh: Mesh) -> None:
  """Raises UserError where a batch does not divide over the data axes."""
  parts = accumulate * batch_parts(mesh)
  if batch % parts:
    raise UserError(
      [
        Problem(
          'data.batch',
          str(batch),
          f'a multiple of {parts} = data x fsdp x expert x accumulate',
          'change data.batch, the mesh or inner.accumulate',
        )
      ]
    )


def fit(
  shapes: Any, mesh: Mesh, rules: Rules, batch: int, accumulate: int
) -> Any:
  """`param_shardings` and `check_batch`, with the problems of both at once."""
  plan = functools.cache(lambda: param_shardings(shapes, mesh, rules))
  check_all([lambda: check_batch(batch, accumulate, mesh), plan])
  return plan()
