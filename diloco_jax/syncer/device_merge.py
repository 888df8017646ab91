"""Combines contributions on one device, so that their values never reach the host.

They stay encoded on their islands' devices until a merge gathers them. One program
then stacks, decodes and combines them, and its size does not grow with their number.
A large merge adds up several such stacks, one after the other. The programs see
positions in place of names, so fragments of equal shapes share them.
"""

from collections.abc import Mapping, Sequence
import dataclasses
import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import agreement
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import outer
from diloco_jax.algorithm import pseudogradient
from diloco_jax.algorithm.uploads import EVERYTHING
from diloco_jax.algorithm.uploads import Selection
from diloco_jax.pytrees import PyTree
from diloco_jax.syncer import combining

Tensors = dict[str, jax.Array]
_PADDING_MAX = 4  # A stack has fewer than this many rows for each contribution.
_STACK_BYTES = 2 << 30

_decode = jax.jit(A.decode)


def _root(squares: float) -> float | None:
  """Returns a norm, or None if float32 could not hold its square."""
  is_exact = pseudogradient.SQUARES_MIN < squares < math.inf
  return math.sqrt(squares) if is_exact else None


@jax.jit
def _square_sum(tensors: Tensors) -> jax.Array:
  return sum((jnp.sum(x * x) for x in tensors.values()), jnp.float32(0))


@dataclasses.dataclass(eq=False)
class Contribution:
  """A pseudo-gradient on devices, each of which has all of it.

  Attributes:
    encoded: Its arrays. Its names sort as those of the fragment's tensors do.
    measured: The sum of squares of its decoded values, and whether the island's
      exact values were finite.
    selection: The parts of the fragment that it holds.
  """

  encoded: A.Encoded
  measured: jax.Array
  selection: Selection = EVERYTHING

  @functools.cached_property
  def _numbers(self) -> list[float]:
    return [float(x) for x in np.asarray(self.measured)]

  @property
  def is_healthy(self) -> bool:
    return bool(self._numbers[1])

  @functools.cached_property
  def norm(self) -> float:
    """It is finite exactly if every decoded value is."""
    return _root(self._numbers[0]) or agreement.norm(_decode(self.encoded))


@functools.partial(jax.jit, static_argnums=1)
def _unpacked(encoded: A.Encoded, selection: Selection) -> A.Encoded:
  return A.encode(selection.unpacked(A.decode(encoded)), 'f32')


def _decoded_stack(given: Sequence[A.Encoded]) -> Tensors:
  if compress.is_users(given[0].codec):  # Its decoder may call Python.
    decoded: Tensors = jax.tree.map(
      lambda *x: jnp.stack(x), *map(A.decode, given)
    )
    return decoded
  stacked = jax.tree.map(lambda *x: jnp.stack(x), *given)
  return jax.vmap(A.decode)(stacked)


@jax.jit
def _rows(given: Sequence[A.Encoded], is_present: jax.Array) -> Tensors:
  keep = jax.vmap(jnp.where, (0, 0, None))
  stacks = _decoded_stack(given)
  return {k: keep(is_present, x, 0.0) for k, x in stacks.items()}


class _Group(NamedTuple):
  """Tensors that RDA normalizes together, by their positions."""

  positions: tuple[int, ...]
  by_layer: bool = False

  def of(self, tensors: Tensors) -> Tensors:
    names = sorted(tensors)
    return {names[k]: tensors[names[k]] for k in self.positions}


class _Sums(NamedTuple):
  mean: Tensors
  radial: list[tuple[Tensors, jax.Array]]  # For each group.
  directions: Tensors  # Of whole contributions, for the statistics.


_with_groups = functools.partial(jax.jit, static_argnames='groups')


@_with_groups
def _sums(
  given: Sequence[A.Encoded], factors: jax.Array, groups: tuple[_Group, ...]
) -> _Sums:
  stacks, (shares, inverse_norms) = _decoded_stack(given), factors
  whole = functools.partial(pseudogradient.radial_sums, shares=shares)
  return _Sums(
    pseudogradient.stacked_sum(stacks, shares),
    [
      (jax.vmap(whole, 1) if x.by_layer else whole)(x.of(stacks))
      for x in groups
    ],
    pseudogradient.stacked_sum(stacks, inverse_norms),
  )


@_with_groups
def _result(
  parts: Sequence[_Sums], groups: tuple[_Group, ...]
) -> tuple[Tensors, jax.Array]:
  """Returns the combination, and the squared norm of the sum of the directions."""
  sums = _added(parts)
  merged, whole = dict(sums.mean), pseudogradient.from_radial_sums
  for x, (direction, length) in zip(groups, sums.radial, strict=True):
    finish = jax.vmap(whole) if x.by_layer else whole
    merged |= finish(direction, length, x.of(merged))
  squares = [jnp.sum(x * x) for x in sums.directions.values()]
  return merged, jnp.stack(squares).sum()


@jax.jit
def _added(parts: Sequence[_Sums]) -> _Sums:
  total: _Sums = jax.tree.map(lambda *x: sum(x[1:], x[0]), *parts)
  return total


@_with_groups
def _combine(
  given: Sequence[A.Encoded], factors: jax.Array, groups: tuple[_Group, ...]
) -> tuple[Tensors, jax.Array]:
  found: tuple[Tensors, jax.Array] = _result(
    [_sums(given, factors, groups)], groups
  )
  return found


def stack_rows(size: int) -> int:
  """Returns the most contributions of this many values that are gathered at once."""
  return max(1, _STACK_BYTES // (4 * max(1, size)))


@jax.jit
def _are_finite(tensors: Sequence[jax.Array]) -> jax.Array:
  return jnp.stack([jnp.isfinite(x).all() for x in tensors])


@dataclasses.dataclass
class _Measurement:
  """It waits for the device only when its cosine is logged."""

  norm: float
  directions: int
  squares: jax.Array | None

  @functools.cached_property
  def cosine(self) -> float | None:
    if self.squares is None or self.directions < 2:
      return None
    return agreement.mean_cosine(float(self.squares), self.directions)


def _inverse_norm(delta: Contribution) -> float:
  least = pseudogradient.NORM_MIN
  return 1 / delta.norm if least < delta.norm < 1 / least else 0.0


class OnDevice(combining.Combiner):
  """Combines `Contribution`s for a built-in rule, or decodes them for a user's."""

  def __init__(
    self,
    partition: A.Partition,
    rule: str | A.MergeFn,
    islands: int,
    device: jax.Device,
  ) -> None:
    is_built_in = isinstance(rule, str)
    super().__init__(
      partition, combining.after_combining(str(rule)) if is_built_in else rule
    )
    self._is_built_in = is_built_in
    self._islands = islands
    self._device = device
    self._names = [sorted(x) for x in partition.names]
    self._groups = [self._grouped(rule, x) for x in self._names]
    self._squares: jax.Array | None = None  # Of the merge that is being made.

  def _grouped(
    self, rule: str | A.MergeFn, names: Sequence[str]
  ) -> tuple[_Group, ...]:
    is_embedding, stacked = self.partition.is_embedding, self.partition.stacked
    radial = tuple(k for k, x in enumerate(names) if not is_embedding.get(x))
    if rule == outer.RDA:
      return tuple(_Group((k,), names[k] in stacked) for k in radial)
    return (_Group(radial),) if rule == outer.RDA_WHOLE and radial else ()

  def _named(self, fragment: int, tensors: Tensors) -> Tensors:
    in_order = (tensors[k] for k in sorted(tensors))
    return dict(zip(self._names[fragment], in_order, strict=True))

  def _gathered(self, deltas: Sequence[Contribution]) -> list[A.Encoded]:
    # JAX may go through the host to move an array that is on several devices.
    replicas = [
      jax.tree.map(lambda x: x.addressable_data(0), own.encoded)
      for own in deltas
    ]
    gathered: list[A.Encoded] = replicas
    # A contribution's measurements lie on the same devices as its arrays.
    if any(
      x.measured.addressable_data(0).device != self._device for x in deltas
    ):
      gathered = jax.device_put(replicas, self._device)
    return [
      _unpacked(x, own.selection) if own.selection.kind else x
      for x, own in zip(gathered, deltas, strict=True)
    ]

  def _padded_count(self, contributions: int) -> int:
    size = combining.bucket(contributions, self._islands)
    while size // _PADDING_MAX >= contributions:
      size //= _PADDING_MAX
    return size

  def _stack(
    self, deltas: Sequence[Contribution], shares: Sequence[float], rows: int
  ) -> tuple[list[A.Encoded], np.ndarray]:
    """Returns the arguments of `_sums`, padded with rows that have no weight."""
    given = self._gathered(deltas)
    factors = np.zeros((2, rows), np.float32)
    for k, (delta, share) in enumerate(zip(deltas, shares, strict=True)):
      factors[:, k] = share, _inverse_norm(delta) if share else 0.0
    return given + given[:1] * (rows - len(given)), factors

  def _combined(
    self,
    fragment: int,
    deltas: Sequence[Contribution],
    weights: Sequence[float],
  ) -> Tensors:
    total = math.fsum(weights)
    count = len(deltas)
    groups = self._groups[fragment]
    if count == 1 and total:
      self._squares = None
      return self.tensors(fragment, deltas[0])
    shares = [x / (total or 1.0) for x in weights]
    rows = min(
      self._padded_count(count), stack_rows(self.partition.sizes[fragment])
    )
    if count <= rows:
      merged, squares = _combine(*self._stack(deltas, shares, rows), groups)
    else:
      parts: list[_Sums] = []
      for k in range(0, count, rows):
        # Waiting frees one stack before the next is gathered.
        parts = [jax.block_until_ready(_added(parts))] if parts else []
        stack = self._stack(deltas[k : k + rows], shares[k : k + rows], rows)
        parts.append(_sums(*stack, groups))
        del stack
      merged, squares = _result(parts, groups)
    self._squares = squares if total else None
    return self._named(fragment, merged)

  def arguments(
    self, fragment: int, deltas: Sequence[PyTree], weights: Sequence[float]
  ) -> combining.Arguments:
    merged = self._combined(fragment, deltas, weights)  # It also measures them.
    if self._is_built_in:
      return [merged], [1.0]
    trained, weights = super().arguments(fragment, deltas, weights)
    return [self.tensors(fragment, x) for x in trained], weights

  def tensors(self, fragment: int, delta: Contribution) -> Tensors:
    return self._named(fragment, _decode(*self._gathered([delta])))

  def norm(self, tensors: Mapping[str, PyTree]) -> float:
    return _root(float(_square_sum(tensors))) or super().norm(tensors)

  def stacked(
    self, fragment: int, deltas: Mapping[int, Contribution], rows: int
  ) -> Tensors:
    by_row = dict(zip(deltas, self._gathered([*deltas.values()]), strict=True))
    other = next(iter(by_row.values()))
    given = [by_row.get(k, other) for k in range(rows)]
    is_present = np.array([k in by_row for k in range(rows)])
    return self._named(fragment, _rows(given, is_present))

  def measure(
    self, fragment: int, deltas: Sequence[Contribution], norms: Sequence[float]
  ) -> combining.Measurement:
    if self._squares is None and len(deltas) > 1:  # The outer step was skipped.
      self._combined(fragment, deltas, [1.0] * len(deltas))
    squares, self._squares = self._squares, None
    directions = sum(bool(_inverse_norm(x)) for x in deltas)
    mean = sum(x.norm for x in deltas) / len(deltas)
    return _Measurement(mean, directions, squares)

  def are_finite(self, tensors: Sequence[PyTree]) -> jax.Array:
    flags: jax.Array = _are_finite(tensors)
    flags.copy_to_host_async()
    return flags

  def placed(self, state: PyTree) -> PyTree:
    # Arrays that are committed to no device would have their own compilation.
    return jax.device_put(state, self._device)
