"""Fragments: disjoint subsets of the parameters."""

from collections.abc import Callable, Iterable, Iterator, Mapping
import dataclasses
import functools
import hashlib
import json
import math
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.algorithm import slices as slices_lib
from diloco_jax.algorithm import tensors as tensors_lib
from diloco_jax.algorithm.slices import Shape
from diloco_jax.algorithm.slices import Slice
from diloco_jax.algorithm.tensors import AUTO
from diloco_jax.algorithm.tensors import Tensor
from diloco_jax.migrations.settings import FIRST_TENSORS
from diloco_jax.pytrees import PyTree

# Tensors are split until the largest fragment is at most this times the mean.
IMBALANCE_MAX = 1.2
# A smaller model is sent in milliseconds however uneven its fragments are, so
# it is split only if its layers are stacked.
SPLIT_MODEL_MIN = 1 << 20
SLICE_MIN = 256  # Elements; the size of a quantization block.
# Of L layers and P fragments, the fragment of the layer with a number; None:
# layers are no unit.
STRATEGIES: dict[str, Callable[[int, int, int], int] | None] = {
  'balanced': None,
  'sequential': lambda number, layers, count: number * count // layers,
  'strided': lambda number, layers, count: number % count,
}


@functools.lru_cache(maxsize=64)
def _names_of(structure: Any) -> tuple[str, ...]:
  numbered = jax.tree.unflatten(structure, range(structure.num_leaves))
  paths, _ = jax.tree_util.tree_flatten_with_path(numbered)
  return tuple(
    jax.tree_util.keystr(path, simple=True, separator='/') for path, _ in paths
  )


@functools.lru_cache(maxsize=64)
def _places(structure: Any) -> dict[str, int]:
  return {name: place for place, name in enumerate(_names_of(structure))}


def leaf_names(tree: Any) -> tuple[str, ...]:
  """Returns the path of every leaf, such as 'layers/0/norm', in tree order."""
  return _names_of(jax.tree.structure(tree))


def by_name(tree: PyTree) -> dict[str, PyTree]:
  """Returns the leaves by their `leaf_names`, in tree order."""
  return dict(zip(leaf_names(tree), jax.tree.leaves(tree), strict=True))


def describe(params: PyTree, tensors: str = AUTO) -> dict[str, Tensor]:
  """Returns the axes and the role of each tensor, by path.

  Args:
    params: A pytree of arrays or ShapeDtypeStructs.
    tensors: Rules that override what is inferred, as in `sync.tensors`.

  Raises:
    ValueError: A rule does not fit.

  Example:
    >>> algorithm.describe({'conv': {'weight': np.ones((8, 4, 3, 3))}})
    {'conv/weight': Tensor(axes='oiii', role='hidden')}
  """
  return tensors_lib.described(_shapes(params), tensors)


@dataclasses.dataclass(frozen=True)
class Partition:
  """The assignment of tensors to fragments.

  Attributes:
    names: For each fragment, the sorted names of its tensors. A slice of a
      larger tensor counts as a tensor with a name such as `embed[3::16,:]`.
    shapes: The shape of every tensor, by name.
    dtypes: The dtype of every tensor as a string, by name.
    is_embedding: Whether a tensor is merged by the plain mean, by name.
    slices: The names that denote slices, and which elements each one has.
    stacked: The names whose first axis counts layers.
    tensors: The description of each name.

  Example:
    >>> params = {'w': np.ones(4), 'b': np.zeros(2)}
    >>> parts = algorithm.partition(params, 2)
    >>> parts.names
    (('w',), ('b',))
    >>> print(parts.take(params, 1)['b'])
    [0. 0.]
  """

  names: tuple[tuple[str, ...], ...]
  shapes: Mapping[str, tuple[int, ...]]
  dtypes: Mapping[str, str]
  is_embedding: Mapping[str, bool]
  slices: Mapping[str, Slice] = dataclasses.field(default_factory=dict)
  stacked: frozenset[str] = frozenset()
  tensors: Mapping[str, Tensor] = dataclasses.field(default_factory=dict)

  @functools.cached_property
  def sizes(self) -> tuple[int, ...]:
    """Parameters in each fragment."""
    return tuple(
      sum(math.prod(self.shapes[name]) for name in names)
      for names in self.names
    )

  @functools.cached_property
  def fingerprint(self) -> str:
    """Hex SHA-256 of names, shapes, dtypes, assignment and embedding marks.

    Two participants whose fingerprints are equal mean the same by fragment p.
    """
    layout = [
      [
        [name, list(self.shapes[name]), self.dtypes[name],
         self.is_embedding[name], *['stacked'] * (name in self.stacked)]
        for name in names
      ]
      for names in self.names
    ]  # fmt: skip
    return hashlib.sha256(json.dumps(layout).encode()).hexdigest()

  def specs(self, fragment: int) -> dict[str, jax.ShapeDtypeStruct]:
    """Shapes of a fragment's tensors, all float32: what is exchanged."""
    return {
      name: jax.ShapeDtypeStruct(self.shapes[name], 'float32')
      for name in self.names[fragment]
    }

  def take(self, params: Any, fragment: int) -> dict[str, Any]:
    """The tensors of one fragment by name, in sorted order.

    The leaves of `params` may be arrays, ShapeDtypeStructs or shardings.
    """
    leaves, structure = jax.tree.flatten(params)
    places = _places(structure)
    taken = {}
    for name in self.names[fragment]:
      if name in places:
        taken[name] = leaves[places[name]]
      else:
        part = self.slices[name]
        taken[name] = _read(part, leaves[places[part.tensor]])
    return taken

  def put(self, params: Any, fragment: int, values: Mapping[str, Any]) -> Any:
    """The parameters with one fragment replaced; the inverse of `take`.

    Raises:
      ValueError: the names are not those of the fragment.
    """
    if tuple(sorted(values)) != self.names[fragment]:
      raise ValueError(
        f'fragment {fragment} has the tensors {self.names[fragment]}, got '
        f'{tuple(sorted(values))}'
      )
    leaves, structure = jax.tree.flatten(params)
    places = _places(structure)
    for name, value in values.items():
      if name in places:
        leaves[places[name]] = value
      else:
        part = self.slices[name]
        place = places[part.tensor]
        leaves[place] = _write(part, leaves[place], value)
    return jax.tree.unflatten(structure, leaves)

  def join(
    self, fragments: Iterable[Mapping[str, np.ndarray]]
  ) -> dict[str, np.ndarray]:
    """Returns host arrays by name, with slices joined into their tensors.

    The slices of a tensor that is not complete keep their own names.
    """
    joined = {name: x for values in fragments for name, x in values.items()}
    by_tensor: dict[str, list[str]] = {}
    for name, part in self.slices.items():
      by_tensor.setdefault(part.tensor, []).append(name)
    for tensor, names in by_tensor.items():
      if all(name in joined for name in names):
        shape = self.slices[names[0]].tensor_shape
        whole = joined[tensor] = np.empty(shape, joined[names[0]].dtype)
        for name in names:
          whole[self.slices[name].region] = joined.pop(name)
    return joined

  def assemble(
    self, like: PyTree, fragments: Iterable[Mapping[str, np.ndarray]]
  ) -> PyTree:
    """Returns host fragments as one tree with the structure of `like`.

    Only split tensors are copied, each of them once.
    """
    fragments = list(fragments)
    names = leaf_names(like)
    arrays = {name: x for values in fragments for name, x in values.items()}
    if not arrays.keys() >= set(names):
      arrays = self.join(fragments)
    return jax.tree.unflatten(jax.tree.structure(like), map(arrays.get, names))


_Leaf = np.ndarray | jax.Array | jax.ShapeDtypeStruct | jax.sharding.Sharding


def _read(part: Slice, leaf: _Leaf) -> _Leaf:
  if isinstance(leaf, np.ndarray):
    return leaf[part.region]
  if isinstance(leaf, jax.sharding.Sharding):
    return part.sharding(leaf)
  if isinstance(leaf, jax.ShapeDtypeStruct):
    sharding = leaf.sharding and part.sharding(leaf.sharding)
    return jax.ShapeDtypeStruct(part.shape, leaf.dtype, sharding=sharding)
  return part.read(leaf)


def _write(
  part: Slice,
  leaf: np.ndarray | jax.Array | jax.ShapeDtypeStruct,
  value: np.ndarray | jax.Array,
) -> np.ndarray | jax.Array:
  if isinstance(leaf, jax.Array):
    return part.write(leaf, jnp.asarray(value))
  if isinstance(leaf, np.ndarray):
    written = leaf.copy()
  else:
    written = np.zeros(leaf.shape, value.dtype)
  written[part.region] = value
  return written


def _layer(name: str) -> tuple[str, int] | None:
  """By the first number at the end of a part: 'block_3/norm' -> 'block_', 3."""
  found = re.match(r'(.*?)(\d+)(/|$)', name)
  return (found[1], int(found[2])) if found else None


def _places_of_layers(
  names: tuple[str, ...], count: int, strategy: str
) -> dict[str, int]:
  """The fragments of the tensors that a strategy places by their layer."""
  if strategy not in STRATEGIES:
    raise ValueError(
      f'strategy {strategy!r}, expected one of {", ".join(STRATEGIES)}'
    )
  place = STRATEGIES[strategy]
  layers = {name: _layer(name) for name in names}
  ordered = sorted({x for x in layers.values() if x is not None})
  numbers = {layer: number for number, layer in enumerate(ordered)}
  return {
    name: place(numbers[layer], len(ordered), count)
    for name, layer in layers.items()
    if layer is not None and place is not None
  }


class _Cutter:
  """Decides where the tensors of a model may be split."""

  def __init__(
    self,
    params: PyTree,
    tensors: str,
    split: bool,
    whole_matrices: bool,
    marks: Callable[[str], bool] | None = None,
  ):
    self.shapes = _shapes(params)
    self.described = described = describe(params, tensors)
    stacked = frozenset(k for k, x in described.items() if 'l' in x.axes)
    if tensors == FIRST_TENSORS:
      stacked, whole_matrices = slices_lib.stacked_tensors(self.shapes), False
    marks = marks or (lambda x: described[x].role == tensors_lib.EMBEDDING)
    self.stacked = stacked if split else frozenset()
    self.embeddings = frozenset(filter(marks, self.shapes))
    self.keeps_matrices = whole_matrices

  def steps(self, name: str, size: float, any_rows: bool) -> Shape:
    """Returns how many ways to split each axis for slices of about `size`."""
    shape, stacked = self.shapes[name], name in self.stacked
    rows = any_rows or name in self.embeddings
    if self.keeps_matrices and self.described[name].matrices(shape):
      if name in self.embeddings and len(shape) == 2:
        # Strided rows are a sample of it while they outnumber its columns.
        wanted = slices_lib.steps_for(
          (math.prod(shape),), size, stacked=False, rows=True
        )
        ways = min(*wanted, 1 << (max(shape) // min(shape)).bit_length() - 1)
        return (ways, 1) if shape[0] > shape[1] else (1, ways)
      stacked, rows = self.described[name].axes[0] in 'lb', False
    return slices_lib.steps_for(shape, size, stacked=stacked, rows=rows)


def fragments_max(
  params: Any,
  strategy: str = 'balanced',
  split: bool = False,
  tensors: str = AUTO,
  whole_matrices: bool = False,
) -> int:
  """Returns the largest number of fragments, none of which is empty.

  Raises:
    ValueError: The strategy is unknown.
  """
  names = leaf_names(params)
  placed = _places_of_layers(names, 1, strategy)
  cutter = _Cutter(params, tensors, split, whole_matrices)
  shapes, stacked = cutter.shapes, cutter.stacked
  units = len(names) - len(placed)
  if split and _is_worth_splitting(shapes, stacked):
    placed = {x: p for x, p in placed.items() if x not in stacked}
    units = sum(
      math.prod(cutter.steps(x, SLICE_MIN, True))
      for x in shapes
      if x not in placed
    )
  return units + len({_layer(name) for name in placed})


def _shapes(params: PyTree) -> dict[str, Shape]:
  return {name: tuple(x.shape) for name, x in by_name(params).items()}


def _is_worth_splitting(
  shapes: Mapping[str, Shape], stacked: frozenset[str]
) -> bool:
  return (
    bool(stacked) or sum(map(math.prod, shapes.values())) >= SPLIT_MODEL_MIN
  )


def _splits(
  shapes: Mapping[str, Shape], mean: float, cutter: _Cutter
) -> Iterator[dict[str, Slice]]:
  """Yields ways to split tensors, from the fewest cuts to the most.

  Splitting embeddings, or stacks between layers, leaves every merge rule that
  works tensor by tensor as it is. Other cuts come last, because RDA then takes
  the norms of slices.
  """
  for any_rows in (False, True):
    # Beside large whole matrices, only small slices fill every fragment.
    finest = (math.inf,) if any_rows and cutter.keeps_matrices else ()
    for share in (1, 2, 4, 8, *finest):
      found: dict[str, Slice] = {}
      for name, shape in shapes.items():
        steps = cutter.steps(name, max(SLICE_MIN, mean / share), any_rows)
        if math.prod(steps) > 1:
          found |= {x.name: x for x in slices_lib.split(name, shape, steps)}
      yield found


def _with_slices(
  shapes: Mapping[str, Shape], slices: Mapping[str, Slice]
) -> dict[str, Shape]:
  """Returns the shapes with each split tensor replaced by its slices."""
  split = {x.tensor for x in slices.values()}
  whole = {name: x for name, x in shapes.items() if name not in split}
  return whole | {name: x.shape for name, x in slices.items()}


def _pack(
  shapes: Mapping[str, Shape], placed: Mapping[str, int], count: int
) -> tuple[list[list[str]], float]:
  """Returns the names in each fragment, and largest size / mean size."""
  sizes = {name: math.prod(shape) for name, shape in shapes.items()}
  totals = [0] * count
  parts: list[list[str]] = [[] for _ in range(count)]
  for name in sorted(sizes, key=lambda x: (x not in placed, -sizes[x], x)):
    # Empty tensors must still not leave a fragment without any.
    target = placed.get(name)
    if target is None:
      target = min(range(count), key=lambda p: (totals[p], len(parts[p]), p))
    totals[target] += sizes[name]
    parts[target].append(name)
  if not all(parts):
    return parts, math.inf
  return parts, max(totals) * count / max(1, sum(totals))


def _even_split(
  shapes: Mapping[str, Shape],
  placed: Mapping[str, int],
  count: int,
  cutter: _Cutter,
) -> dict[str, Slice]:
  """Returns the first split that is even enough, or else the most even one."""
  free = {name: x for name, x in shapes.items() if name not in placed}
  mean = sum(map(math.prod, shapes.values())) / count
  best: dict[str, Slice] = {}
  _, least = _pack(shapes, placed, count)
  for slices in _splits(free, mean, cutter):
    if least <= IMBALANCE_MAX:
      break
    _, imbalance = _pack(_with_slices(shapes, slices), placed, count)
    if imbalance < 0.98 * least:
      best, least = slices, imbalance
  return best


def partition(
  params: Any,
  num_fragments: int,
  strategy: str = 'balanced',
  is_embedding: Callable[[str], bool] | None = None,
  split: bool = False,
  tensors: str = AUTO,
  whole_matrices: bool = False,
) -> Partition:
  """Distributes tensors over fragments of nearly equal size.

  Greedy bin packing: tensors by falling size, ties by name, each into the
  fragment with the smallest total so far, ties by index. The largest fragment
  is at most 4/3 - 1/(3P) times the best possible. Deterministic, and the same
  on every participant that sees the same names, shapes and dtypes.

  By layers, every layer stays whole: those that follow each other together
  ('sequential') or every P-th ('strided'). What is in no layer, embeddings for
  example, is packed as above. One fragment is the whole model.

  Args:
    params: A pytree of arrays or ShapeDtypeStructs.
    num_fragments: The number of fragments, P.
    strategy: 'balanced', 'sequential' or 'strided'.
    is_embedding: Returns whether the tensor at a path is an embedding.
    split: Whether to split large tensors into slices where that evens out the
      fragments, and to mark stacked layers; see `slices.stacked_tensors`.
    tensors: See `describe`.
    whole_matrices: Whether to split only where the isotropic merge permits.

  Raises:
    ValueError: P is not between 1 and `fragments_max`, or an argument is bad.

  Reference: Decoupled DiLoCo (arXiv 2604.21428), balanced tensor fragments;
  Streaming DiLoCo (arXiv 2501.18512, section 2.2), the other two.
  """
  names = leaf_names(params)
  most = fragments_max(params, strategy, split, tensors, whole_matrices)
  if not 1 <= num_fragments <= most:
    raise ValueError(
      f'{num_fragments} fragments, expected 1 to {most}: the model has '
      f'{len(names)} tensors'
    )
  if len(set(names)) != len(names):
    raise ValueError('two tensors have the same path')
  cutter = _Cutter(params, tensors, split, whole_matrices, is_embedding)
  shapes, stacked, described = cutter.shapes, cutter.stacked, cutter.described
  dtypes = {name: str(x.dtype) for name, x in by_name(params).items()}
  in_layers = tuple(name for name in names if name not in stacked)
  placed = _places_of_layers(in_layers, num_fragments, strategy)
  slices: dict[str, Slice] = {}
  if split and _is_worth_splitting(shapes, stacked):
    slices = _even_split(shapes, placed, num_fragments, cutter)
  shapes = _with_slices(shapes, slices)
  parts, _ = _pack(shapes, placed, num_fragments)
  whole = {x: slices[x].tensor if x in slices else x for x in shapes}
  return Partition(
    names=tuple(tuple(sorted(part)) for part in parts),
    shapes=shapes,
    dtypes={name: dtypes[tensor] for name, tensor in whole.items()},
    is_embedding={name: x in cutter.embeddings for name, x in whole.items()},
    slices=slices,
    stacked=frozenset(name for name, x in whole.items() if x in stacked),
    tensors={name: described[x] for name, x in whole.items()},
  )
