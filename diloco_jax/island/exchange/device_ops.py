"""What runs on an island's devices at a step boundary, fragment by fragment.

Every process of an island runs the same of it, in the same order.
"""

from collections.abc import Callable, Collection, Mapping
import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Sharding
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm.slices import Slice
from diloco_jax.protocol.settings import BLEND
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.training import local_shards
from diloco_jax.training import sharding
from diloco_jax.transport.frames import ALIGNMENT

Device = dict[str, jax.Array]
MODES = (OVERWRITE, BLEND, REBASE)


class _Programs:
  """Programs on a fragment's tensors, which they take in order of name.

  They do not see the names, so fragments of equal shapes share a compilation.
  """

  def __init__(self, alpha: float, shardings: Any, offload: bool):
    def here(operand: Any) -> Any:
      # Inside the program, so that the compiler moves it when it is needed.
      return jax.device_put(operand, shardings) if offload else operand

    # Output shardings are given, so that XLA cannot choose others than those
    # that the training step was compiled for.
    given = {} if shardings is None else {'out_shardings': shardings}
    self.copy = jax.jit(lambda local: jax.tree.map(jnp.copy, local), **given)
    # Θ is copied into place: the next step donates its parameters, and a
    # buffer that came from the host may not be written to.
    self.overwrite = jax.jit(
      lambda local, theta: jax.tree.map(
        jnp.copy, A.adopt_overwrite(local, here(theta))
      ),
      **given,
    )
    self.blend = jax.jit(
      lambda local, theta: A.adopt_blend(local, here(theta), alpha),
      donate_argnums=0,
      **given,
    )
    self.shift = jax.jit(
      lambda local, shift: jax.tree.map(
        lambda x, y: (x.astype(jnp.float32) + y).astype(x.dtype),
        local,
        here(shift),
      ),
      donate_argnums=0,
      **given,
    )
    self.adopters = {
      OVERWRITE: self.overwrite,
      BLEND: self.blend,
      REBASE: self.shift,
    }


def _in_order(fragment: Mapping[str, PyTree]) -> tuple[PyTree, ...]:
  return tuple(fragment[name] for name in sorted(fragment))


def _run(
  program: Callable[..., tuple[jax.Array, ...]], *fragments: Device
) -> Device:
  """Applies one of `_Programs` to fragments that have the same names."""
  results = program(*map(_in_order, fragments))
  return dict(zip(sorted(fragments[0]), results, strict=True))


@functools.cache
def _programs(
  alpha: float, shardings: tuple[Any, ...] | None, offload: bool
) -> _Programs:
  """One compilation for all islands of a process that are sharded alike."""
  return _Programs(alpha, shardings, offload)


class _SlicePrograms:
  """Reads and writes the slices that one fragment has of larger tensors."""

  def __init__(
    self, slices: Mapping[str, Slice], shardings: Mapping[str, Sharding] | None
  ):
    self.slices = slices
    self.tensors = sorted({x.tensor for x in slices.values()})
    of_slices = of_tensors = None
    if shardings is not None:
      of_tensors = {name: shardings[name] for name in self.tensors}
      of_slices = {
        name: x.sharding(shardings[x.tensor]) for name, x in slices.items()
      }
    self.read = jax.jit(self._read, out_shardings=of_slices)
    self.write = jax.jit(
      self._write, out_shardings=of_tensors, donate_argnums=0
    )

  def _read(self, tensors: Device) -> Device:
    return {name: x.read(tensors[x.tensor]) for name, x in self.slices.items()}

  def _write(self, tensors: Device, values: Device) -> Device:
    tensors = dict(tensors)
    for name, x in self.slices.items():
      tensors[x.tensor] = x.write(tensors[x.tensor], values[name])
    return tensors


@functools.cache
def _slice_programs(
  slices: tuple[tuple[str, Slice], ...],
  shardings: tuple[tuple[str, Sharding], ...],
) -> _SlicePrograms:
  """Shares the compilations between the islands of a process."""
  return _SlicePrograms(dict(slices), dict(shardings) or None)


def _by_name(tree: PyTree) -> dict[str, PyTree]:
  return dict(zip(A.leaf_names(tree), jax.tree.leaves(tree), strict=True))


def _replaced(params: PyTree, tensors: Device) -> PyTree:
  leaves = _by_name(params) | tensors
  return jax.tree.unflatten(jax.tree.structure(params), leaves.values())


def on_host(fragment: Mapping[str, Any]) -> dict[str, np.ndarray]:
  """A fragment as NumPy arrays, wherever it is."""
  return {name: np.asarray(_unread(x)) for name, x in fragment.items()}


def _unread(x: Any) -> Any:
  """The same memory as another array, where that is the host's.

  JAX keeps what it has read of an array for as long as that lives: an anchor
  would be in the host's memory twice.
  """
  if not isinstance(x, jax.Array):
    return x
  if x.sharding.memory_kind != sharding.HOST_MEMORY:
    return x
  return jax.make_array_from_single_device_arrays(
    x.shape, x.sharding, [shard.data for shard in x.addressable_shards]
  )


def _is_on_cpus(where: Sharding) -> bool:
  return next(iter(where.device_set)).platform == 'cpu'


def _is_one_cpu(where: Sharding) -> bool:
  return len(where.device_set) == 1 and _is_on_cpus(where)


def _copy_to_cpu(x: np.ndarray | jax.Array, where: Sharding) -> jax.Array:
  """Returns a copy on one CPU device, which must not be donated.

  Page faults dominate a large copy by XLA. NumPy asks for huge pages, and XLA
  shares its memory if that is aligned.
  """
  memory = np.empty(x.nbytes + ALIGNMENT, np.uint8)
  begin = -memory.ctypes.data % ALIGNMENT
  copy = memory[begin : begin + x.nbytes].view(x.dtype).reshape(x.shape)
  np.copyto(copy, np.asarray(x))
  # This has a third of the overhead of `jax.device_put`.
  return jax.make_array_from_callback(copy.shape, where, lambda _: copy)


def _place(x: PyTree, where: Sharding) -> jax.Array:
  if isinstance(x, np.ndarray) and _is_one_cpu(where):
    return _copy_to_cpu(x, where)
  return local_shards.place(x, where)


class Boundary:
  """Copies fragments, and puts received ones in place."""

  def __init__(
    self,
    partition: A.Partition,
    alpha: float,
    shardings: Any,
    offload: bool = False,
  ):
    """Compiles nothing yet.

    Args:
      partition: of the parameters.
      alpha: of a blend, the share of the local value that stays.
      shardings: of the parameters; None: they are where JAX puts them.
      offload: what waits for an adoption is in the host's pinned memory;
        shardings must be given.
    """
    assert shardings is not None or not offload
    self.offloads = offload
    self._partition = partition
    self.shardings = [
      partition.take(shardings, p) if shardings is not None else None
      for p in range(len(partition.sizes))
    ]
    self._programs = [
      _programs(alpha, None if x is None else _in_order(x), offload)
      for x in self.shardings
    ]
    by_name = tuple(_by_name(shardings).items())
    self._sliced = {
      p: _slice_programs(tuple(slices.items()), by_name)
      for p, names in enumerate(partition.names)
      if (
        slices := {
          x: partition.slices[x] for x in names if x in partition.slices
        }
      )
    }

  def view(self, params: PyTree, fragment: int) -> Device:
    """Returns a fragment for a program that is dispatched before the next step.

    It holds its whole tensors themselves, and copies of its slices.
    """
    sliced = self._sliced.get(fragment)
    if sliced is None:
      return self._partition.take(params, fragment)
    leaves = _by_name(params)
    leaves |= sliced.read({name: leaves[name] for name in sliced.tensors})
    return {name: leaves[name] for name in self._partition.names[fragment]}

  def _put(self, params: PyTree, fragment: int, values: Device) -> PyTree:
    """Returns `params` with a fragment replaced; split tensors are donated."""
    sliced = self._sliced.get(fragment)
    if sliced is None:
      return self._partition.put(params, fragment, values)
    leaves = _by_name(params)
    whole = {x: value for x, value in values.items() if x not in sliced.slices}
    written = sliced.write(
      {name: leaves[name] for name in sliced.tensors},
      {name: values[name] for name in sliced.slices},
    )
    return _replaced(params, whole | written)

  def capture(self, params: Any, fragment: int) -> tuple[Device, Any]:
    """The fragment as it is, and the parameters to go on with.

    What goes on is a copy. It depends on what is kept, and is what the next
    step donates: so the order in which the device runs them does not matter.
    On one CPU device the copy is made at once, and is what is kept.
    """
    local = self.view(params, fragment)
    shardings = self.shardings[fragment]
    if shardings is not None and all(map(_is_one_cpu, shardings.values())):
      kept = {k: _copy_to_cpu(x, shardings[k]) for k, x in local.items()}
      return kept, params
    copied = _run(self._programs[fragment].copy, local)
    if fragment not in self._sliced:
      return local, self._partition.put(params, fragment, copied)
    # A slice is a copy already, so its tensor stays as it is.
    whole = copied.keys() - self._sliced[fragment].slices.keys()
    return local, _replaced(params, {name: copied[name] for name in whole})

  def adopt(
    self, params: Any, fragment: int, mode: str, operand: Device
  ) -> Any:
    """The parameters with a received value in place.

    Args:
      params: on the device.
      fragment: its number.
      mode: overwrite, blend or rebase.
      operand: Θ, or for rebase the shift Θ - anchor + Δ_c.
    """
    adopter = self._programs[fragment].adopters[mode]
    new = _run(adopter, self.view(params, fragment), operand)
    return self._put(params, fragment, new)

  def place(self, fragment: int, values: Mapping[str, Any]) -> Device:
    """A fragment of the host where the parameters are."""
    shardings = self.shardings[fragment]
    if shardings is None:
      return {name: jnp.asarray(x) for name, x in values.items()}
    return {name: _place(x, shardings[name]) for name, x in values.items()}

  def hold(self, fragment: int, values: Mapping[str, Any]) -> Device:
    """A fragment of the host where it waits to be adopted."""
    if not self.offloads:
      return self.place(fragment, values)
    shardings = self.shardings[fragment]
    return {
      name: local_shards.place(
        x, shardings[name].with_memory_kind(sharding.HOST_MEMORY)
      )
      for name, x in values.items()
    }

  def warm_up(self, params: Any, modes: Collection[str] = MODES) -> None:
    """Compiles captures and adoptions in `modes` before a step needs them."""
    compiled = set()
    for p, programs in enumerate(self._programs):
      local = self.view(params, p)
      kind = (programs, *map(jax.typeof, _in_order(local)))
      if kind not in compiled:
        compiled.add(kind)
        zeros = {k: np.zeros(x.shape, np.float32) for k, x in local.items()}
        operand = Boundary.hold(self, p, zeros)  # A subclass holds other forms.
        for mode in modes:
          copied = _run(programs.copy, local)
          # Waiting keeps one program's temporaries from meeting the next's.
          jax.block_until_ready(_run(programs.adopters[mode], copied, operand))
      if sliced := self._sliced.get(p):
        # Running it would donate the parameters.
        leaves = _by_name(params)
        sliced.write.lower(
          {name: leaves[name] for name in sliced.tensors},
          {name: local[name] for name in sliced.slices},
        ).compile()
