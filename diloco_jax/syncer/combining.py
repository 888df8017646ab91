"""The merge paths of `store.Store`: from encoded contributions to the outer step."""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
import functools
from typing import Protocol

import jax
import numpy as np
import optax

from diloco_jax import algorithm as A
from diloco_jax.algorithm import agreement
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import hoisting
from diloco_jax.algorithm import isotropic
from diloco_jax.algorithm import outer
from diloco_jax.host import xla
from diloco_jax.pytrees import PyTree
from diloco_jax.syncer import parallel_isotropic
from diloco_jax.syncer import piecewise
from diloco_jax.transport import frames

Arguments = tuple[Sequence[PyTree], Sequence[float]]  # Deltas and weights.
_Decode = Callable[[A.Encoded], PyTree]


class Measurement(Protocol):
  """The statistics of one merge, as in `agreement.Measured`."""

  @property
  def norm(self) -> float: ...

  @property
  def cosine(self) -> float | None: ...


def bucket(contributions: int, islands: int) -> int:
  """How many contributions the compiled merge takes.

  Absent ones repeat the first with weight 0, which adds nothing; so there is one
  compilation for each fragment and not one for each number of islands. Above
  the configured number of islands the bucket doubles.
  """
  size = max(1, islands)
  while size < contributions:
    size *= 2
  return size


def after_combining(rule: str) -> str:
  """Returns what is left of a built-in rule for one combined pseudo-gradient."""
  return rule if rule == outer.ISOTROPIC else outer.MEAN


def _zeros(shape: tuple[int, ...]) -> np.ndarray:
  """XLA shares aligned memory, and rows that are never written take none."""
  size = int(np.prod(shape))
  flat = np.zeros(size + frames.ALIGNMENT // 4, np.float32)
  first = -flat.ctypes.data % frames.ALIGNMENT // 4
  return flat[first : first + size].reshape(shape)


def stacked_on_host(
  specs: Mapping[str, jax.ShapeDtypeStruct],
  deltas: Iterable[tuple[int, PyTree]],
  rows: int,
) -> dict[str, np.ndarray]:
  """Returns pseudo-gradients in the rows that they come with, and zeros elsewhere."""
  stacks = {name: _zeros((rows, *x.shape)) for name, x in specs.items()}
  for row, delta in deltas:
    for name, x in delta.items():
      stacks[name][row] = x
  return stacks


class Combiner:
  """Passes the decoded contributions to a user's rule, and defines the interface.

  Attributes:
    rule: The rule that the compiled merge applies to `arguments`.
    piecewise_codecs: The codecs whose blocks this path handles piece by piece.
  """

  piecewise_codecs: Container[object] = ()

  def __init__(self, partition: A.Partition, rule: str | A.MergeFn) -> None:
    self.partition = partition
    self.rule = rule

  def inspect(
    self, fragment: int, encoded: A.Encoded, decode: _Decode
  ) -> tuple[PyTree, float]:
    """Returns a contribution in the form that this path combines, and its norm."""
    delta = decode(encoded)
    return delta, agreement.norm(delta)

  def combine(
    self, fragment: int, deltas: Sequence[PyTree], weights: Sequence[float]
  ) -> tuple[tuple[PyTree, ...], np.ndarray]:
    """Returns the pseudo-gradients and weights that the compiled step reduces."""
    deltas, weights = self.arguments(fragment, deltas, weights)
    return tuple(deltas), np.asarray(weights, np.float32)

  def make_step(
    self, fragment: int, tx: optax.GradientTransformation, is_cpu: bool
  ) -> parallel_isotropic.Merge:
    """Returns the compiled program that applies `rule`, and then `tx`."""
    partition, tensors = self.partition, self.partition.tensors
    if self.rule == outer.ISOTROPIC and is_cpu:
      large = {
        name: x.shape
        for name, x in partition.specs(fragment).items()
        if isotropic.is_large(x.shape, tensors[name])
      }
      if large:
        return parallel_isotropic.make_merge(tx, tensors, large)
    options = xla.cpu_compiler_options() if is_cpu else None
    merge = functools.partial(
      outer.merge,
      tx=tx,
      is_embedding=partition.is_embedding,
      rule=self.rule,
      stacked=partition.stacked,
      tensors=tensors,
    )
    return hoisting.jit(merge, 'merge', donated=2, compiler_options=options)

  def count(self, contributions: int) -> int:
    """Returns how many pseudo-gradients `arguments` makes of this many."""
    return contributions

  def arguments(
    self, fragment: int, deltas: Sequence[PyTree], weights: Sequence[float]
  ) -> Arguments:
    """Returns what the compiled merge takes."""
    # A median would count a contribution that holds no tokens.
    trained = [k for k, x in enumerate(weights) if x > 0]
    return [deltas[k] for k in trained], [weights[k] for k in trained]

  def tensors(self, fragment: int, delta: PyTree) -> PyTree:
    """Returns the values of one contribution."""
    return delta

  def norm(self, tensors: Mapping[str, PyTree]) -> float:
    return agreement.norm(tensors)

  def stacked(
    self, fragment: int, deltas: Mapping[int, PyTree], rows: int
  ) -> PyTree:
    """Returns contributions in the rows of their islands, and zeros elsewhere."""
    pairs = ((row, self.tensors(fragment, x)) for row, x in deltas.items())
    return stacked_on_host(self.partition.specs(fragment), pairs, rows)

  def measure(
    self, fragment: int, deltas: Sequence[PyTree], norms: Sequence[float]
  ) -> Measurement:
    """Measures the contributions with tokens. Their norms may be left out."""
    return agreement.measure(deltas, norms or [*map(agreement.norm, deltas)])

  def are_finite(self, tensors: Sequence[PyTree]) -> np.ndarray | jax.Array:
    """Returns whether each tensor is free of NaN and infinity, without waiting."""
    return np.array([np.isfinite(x).all() for x in tensors])

  def placed(self, state: PyTree) -> PyTree:
    """Returns new parameters or a new outer state where merges expect them."""
    return state


class Padded(Combiner):
  """Passes a fixed number of decoded contributions to a built-in rule."""

  def __init__(self, partition: A.Partition, rule: str, islands: int) -> None:
    super().__init__(partition, rule)
    self._islands = islands

  def count(self, contributions: int) -> int:
    return bucket(contributions, self._islands)

  def arguments(
    self, fragment: int, deltas: Sequence[PyTree], weights: Sequence[float]
  ) -> Arguments:
    missing = self.count(len(deltas)) - len(deltas)
    return [*deltas, *[deltas[0]] * missing], [*weights, *[0.0] * missing]


class InPieces(Combiner):
  """Combines encoded contributions on the host's cores."""

  piecewise_codecs = compress.BLOCKWISE

  def __init__(
    self, partition: A.Partition, rule: str, mergers: Sequence[piecewise.Merger]
  ) -> None:
    super().__init__(partition, after_combining(rule))
    self._mergers = mergers

  def inspect(
    self, fragment: int, encoded: A.Encoded, decode: _Decode
  ) -> tuple[PyTree, float]:
    found = self._mergers[fragment].inspect(encoded)
    return found, found.norm

  def _inspected(
    self, fragment: int, deltas: Sequence[PyTree]
  ) -> list[piecewise.Contribution]:
    return [
      x
      if isinstance(x, piecewise.Contribution)
      else self._mergers[fragment].inspect(A.encode(x, 'f32'))
      for x in deltas
    ]

  def count(self, contributions: int) -> int:
    return 1

  def arguments(
    self, fragment: int, deltas: Sequence[PyTree], weights: Sequence[float]
  ) -> Arguments:
    given = self._inspected(fragment, deltas)
    return [self._mergers[fragment].combine(given, weights)], [1.0]

  def tensors(
    self, fragment: int, delta: Mapping[str, jax.Array] | piecewise.Contribution
  ) -> PyTree:
    if isinstance(delta, piecewise.Contribution):
      return self._mergers[fragment].decoded(delta)
    return delta

  def measure(
    self, fragment: int, deltas: Sequence[PyTree], norms: Sequence[float]
  ) -> Measurement:
    return self._mergers[fragment].measure(self._inspected(fragment, deltas))
