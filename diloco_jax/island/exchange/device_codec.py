"""Encodes and adopts fragments on the devices of a sharded island.

The devices keep a copy of the anchors, divided among them, so only encoded
bytes travel between them and the host. Every program runs at a step boundary,
where all processes of the island dispatch the same programs in the same order.
"""

from collections.abc import Collection, Mapping, Sequence
import functools
import math

import jax
import jax.numpy as jnp
from jax.sharding import AxisType
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import quantize
from diloco_jax.island.exchange.device_ops import MODES
from diloco_jax.island.exchange.device_ops import Boundary
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.training import local_shards
from diloco_jax.training import sharding

ANCHOR = 'anchor'  # A mode of adoption that replaces only the devices' anchor.
FINITE = '#finite'

Arrays = tuple[jax.Array, ...]
Shapes = tuple[jax.ShapeDtypeStruct, ...]


def wire_name(position: int) -> str:
  """Returns the key of an encoded array; a tensor's key is its own name."""
  return f'#{position}'


def wire_arrays(values: Mapping[str, jax.Array]) -> Arrays:
  """Returns the encoded arrays among `values`, in order."""
  found: list[jax.Array] = []
  while wire_name(len(found)) in values:
    found.append(values[wire_name(len(found))])
  return tuple(found)


def applies(
  shardings: PyTree, upload: str | A.Codec, download: str | A.Codec
) -> bool:
  """Returns whether an island compresses fragments on several devices."""
  leaves = jax.tree.leaves(shardings)
  if not leaves or upload == download == 'f32':
    return False
  mesh = getattr(leaves[0], 'mesh', None)
  return (
    mesh is not None
    and mesh.size > 1
    and set(mesh.axis_types) == {AxisType.Auto}
    and all(getattr(x, 'mesh', None) == mesh for x in leaves)
  )


def by_rows(shape: tuple[int, ...], given: NamedSharding) -> NamedSharding:
  """Gives each device a contiguous part of a tensor, where its rows divide.

  The codecs' blocks follow the order in memory, so none of them then spans two
  devices. Axes that already split the rows come first, to keep data in place.
  """
  devices = given.mesh.size
  if math.prod(shape) < quantize.BLOCK * devices or shape[0] % devices:
    return given
  named = jax.tree.leaves(tuple(given.spec))
  axes = tuple(dict.fromkeys([*named, *given.mesh.axis_names]))
  return NamedSharding(given.mesh, PartitionSpec(axes))


def anchor_shape(x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
  """Returns how the devices keep the anchor of this parameter."""
  where = by_rows(x.shape, x.sharding)
  return jax.ShapeDtypeStruct(x.shape, np.float32, sharding=where)


class _Programs:
  """The programs for all fragments of the same shapes and shardings."""

  def __init__(
    self,
    params: Shapes,
    upload: str | A.Codec,
    download: str | A.Codec,
    feeds_back: bool,
  ):
    self._upload, self._feeds_back = upload, feeds_back
    self.anchors = tuple(map(anchor_shape, params))
    self._names = tuple(f'{k:09d}' for k in range(len(params)))
    self._rows = rows = tuple(x.sharding for x in self.anchors)
    whole = NamedSharding(rows[0].mesh, PartitionSpec())
    self.sent, self.received = (
      tuple(
        jax.ShapeDtypeStruct(shape, dtype, sharding=by_rows(shape, whole))
        for shape, dtype in A.encoded_spec(self._named(params), codec)
      )
      for codec in (upload, download)
    )
    wire = tuple(x.sharding for x in self.sent)
    self.encode = jax.jit(
      self._encode, out_shardings=(wire, whole, rows if feeds_back else ())
    )
    self.decode = jax.jit(self._decode, static_argnums=1, out_shardings=rows)
    # As a program of its own, the sum is rounded as it is on the syncer.
    self.add = jax.jit(
      lambda x, y: jax.tree.map(jnp.add, x, y), out_shardings=rows
    )
    self.operand = jax.jit(
      self._operand, out_shardings=tuple(x.sharding for x in params)
    )

  def _named(self, tensors: Sequence[PyTree]) -> dict[str, PyTree]:
    return dict(zip(self._names, tensors, strict=True))

  def _encode(
    self, local: Arrays, anchor: Arrays, lost: Arrays
  ) -> tuple[Arrays, jax.Array, Arrays]:
    """Returns Δ encoded, whether it is finite, and what the codec has lost."""
    local = jax.lax.with_sharding_constraint(local, self._rows)
    delta = jax.tree.map(lambda x, y: x - y.astype(x.dtype), anchor, local)
    finite = jnp.stack([jnp.isfinite(x).all() for x in delta]).all()
    if lost:
      delta = jax.tree.map(jnp.add, delta, lost)
    arrays = A.encode(self._named(delta), self._upload).arrays
    if not self._feeds_back:
      return arrays, finite, ()
    # An accelerator's compiler would remove a narrowing cast and its inverse.
    arrays = jax.lax.optimization_barrier(arrays)
    sent = self._decode(arrays, self._upload)
    return arrays, finite, jax.tree.map(jnp.subtract, delta, sent)

  def _decode(self, arrays: Arrays, codec: str | A.Codec) -> Arrays:
    shapes = tuple(x.shape for x in self.anchors)
    decoded = A.decode(A.Encoded(arrays, codec, self._names, shapes))
    return tuple(decoded[name] for name in self._names)

  def _operand(self, theta: Arrays, anchor: Arrays, sent: Arrays) -> Arrays:
    """Returns Θ - anchor + Δ_c without the terms that are empty."""
    if anchor:
      theta = jax.tree.map(jnp.subtract, theta, anchor)
    return jax.tree.map(jnp.add, theta, sent) if sent else theta


_programs = functools.cache(_Programs)


class DeviceCodec(Boundary):
  """A `Boundary` whose captures and operands are encoded.

  Attributes:
    upload: The codec of contributions.
    download: The codec of broadcasts.
    layouts: For each fragment, the sharding of every array that `hold` takes.
  """

  def __init__(
    self,
    partition: A.Partition,
    alpha: float,
    shardings: PyTree,
    offload: bool = False,
    *,
    upload: str | A.Codec,
    download: str | A.Codec,
    error_feedback: bool,
  ):
    """Compiles nothing yet. `offload` keeps anchors in pinned host memory."""
    super().__init__(partition, alpha, shardings)
    self.upload, self.download = upload, download
    self._offloads_anchors = offload
    self._anchors: dict[int, Arrays] = {}
    self._lost: dict[int, Arrays] = {}
    self._shapes = [
      tuple(
        jax.ShapeDtypeStruct(
          partition.shapes[x], partition.dtypes[x], sharding=where[x]
        )
        for x in names
      )
      for p, names in enumerate(partition.names)
      for where in [partition.take(shardings, p)]
    ]
    self._codecs = [
      _programs(x, upload, download, error_feedback) for x in self._shapes
    ]
    self.layouts = [
      {name: x.sharding for name, x in zip(names, own.anchors, strict=True)}
      | {wire_name(k): x.sharding for k, x in enumerate(own.received)}
      for names, own in zip(partition.names, self._codecs, strict=True)
    ]
    self._feeds_back = error_feedback

  def hold(self, fragment: int, values: Mapping[str, np.ndarray]) -> Device:
    """Places whole tensors, or the arrays of an encoded difference."""
    layout = self.layouts[fragment]
    return {k: local_shards.place(x, layout[k]) for k, x in values.items()}

  def capture(self, params: PyTree, fragment: int) -> tuple[Device, PyTree]:
    """Returns Δ's encoded arrays, FINITE and the residuals; and `params`."""
    names = self._partition.names[fragment]
    local = self.view(params, fragment)
    arrays, finite, loses = self._codecs[fragment].encode(
      tuple(local[x] for x in names),
      self._anchor(fragment),
      self._lost.get(fragment, ()),
    )
    kept = {wire_name(k): x for k, x in enumerate(arrays)}
    kept |= {FINITE: finite, **dict(zip(names, loses, strict=False))}
    return _settled(kept), params

  def adopt(
    self,
    params: PyTree,
    fragment: int,
    mode: str,
    operand: Device,
    captured: Device | None = None,
  ) -> PyTree:
    """Returns the parameters with a version in place, which becomes the anchor.

    Args:
      params: The parameters on the devices.
      fragment: The index of the fragment.
      mode: One of MODES, or ANCHOR.
      operand: The result of `hold`.
      captured: The result of `capture` that the version includes, if any.
    """
    names, programs = self._partition.names[fragment], self._codecs[fragment]
    step = wire_arrays(operand)
    anchor = self._anchor(fragment) if step or mode == REBASE else ()
    if step:
      theta = programs.add(anchor, programs.decode(step, self.download))
    else:
      theta = tuple(operand[x] for x in names)
    _settled(theta)
    self._anchors[fragment] = self._moved(theta, sharding.HOST_MEMORY)
    if mode == ANCHOR:
      return params
    sent: Arrays = ()
    if captured and mode == REBASE:
      sent = _settled(programs.decode(wire_arrays(captured), self.upload))
    if captured and self._feeds_back:
      self._lost[fragment] = tuple(captured[x] for x in names)
    base = anchor if mode == REBASE else ()
    ready = _settled(programs.operand(theta, base, sent))
    return super().adopt(
      params, fragment, mode, dict(zip(names, ready, strict=True))
    )

  def _anchor(self, fragment: int) -> Arrays:
    return self._moved(self._anchors[fragment], 'device')

  def _moved(self, tensors: Arrays, memory: str) -> Arrays:
    if not self._offloads_anchors:
      return tensors
    where = tuple(x.sharding.with_memory_kind(memory) for x in tensors)
    moved: Arrays = jax.device_put(tensors, where)
    return moved

  def _compile(self, fragment: int, modes: Collection[str]) -> None:
    """Compiles the programs of a fragment without allocating anything."""
    own, local = self._codecs[fragment], self._shapes[fragment]
    anchor = own.anchors
    lowered = [
      own.encode.lower(local, anchor, ()),
      own.operand.lower(anchor, (), ()),
    ]
    if self._feeds_back:
      lowered.append(own.encode.lower(local, anchor, anchor))
    if A.quantizes(self.download):
      lowered.append(own.decode.lower(own.received, self.download))
      lowered.append(own.add.lower(anchor, anchor))
    if REBASE in modes:
      lowered.append(own.decode.lower(own.sent, self.upload))
      lowered += [own.operand.lower(anchor, anchor, x) for x in (anchor, ())]
    for program in lowered:
      program.compile()

  def warm_up(self, params: PyTree, modes: Collection[str] = MODES) -> None:
    """Compiles captures and adoptions in `modes` before a step needs them."""
    super().warm_up(params, modes)
    for fragment in {x: p for p, x in enumerate(self._codecs)}.values():
      self._compile(fragment, modes)


def _settled(results: PyTree) -> PyTree:
  """Waits on CPUs, which abort if the collectives of two programs overlap."""
  is_cpu = jax.default_backend() == 'cpu'
  return jax.block_until_ready(results) if is_cpu else results
