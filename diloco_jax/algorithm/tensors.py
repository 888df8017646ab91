"""Describes the axes and the role of each tensor of a model.

Muon, the isotropic merge and the partition all read this description. Stored
runs depend on what `AUTO` infers, so other inference needs another name.
"""

from collections.abc import Mapping, Set
import math
import re
from typing import NamedTuple

from diloco_jax.algorithm import slices
from diloco_jax.algorithm.slices import Shape
from diloco_jax.migrations import tensor_axes
from diloco_jax.migrations.settings import FIRST_TENSORS

AUTO = 'auto'
HIDDEN, EMBEDDING, OTHER = 'hidden', 'embedding', 'other'

# Names that mark a tensor as an embedding, whose pseudo-gradients are merged
# by the plain mean: those of different islands are not near-orthogonal.
EMBEDDING_MARKS = ('embed', 'wte', 'wpe', 'lm_head')
# Whole words of a path that mark embeddings, output heads, routers and vectors.
NOT_HIDDEN = re.compile(
  r'embed|norm|(?<![a-z])(?<!multi_)'
  r'(head|logits|classifier|wte|wpe|router|bias|scale)(?![a-z])'
)
_VECTORS = re.compile(
  r'norm|layer|block|scan|stack|(?<![a-z])(ln|gain|gamma|beta|bias|scale|b|g)s?(?![a-z])'
)
_QUERY = re.compile(r'w?_?q(uery)?(_proj)?')
_KEY_OR_VALUE = re.compile(r'w?_?(k(ey)?|v(alue)?)(_proj)?')
_RULE = re.compile(rf'(.+)=(l?[bio]*)(?::({HIDDEN}|{EMBEDDING}|{OTHER}))?')
_WINDOW_MAX = 16


class Tensor(NamedTuple):
  """What the axes of a tensor mean.

  Attributes:
    axes: A letter for each axis: `i` and `o` for the inputs and outputs of a
      matrix, `l` for stacked layers, and `b` for any other batch of matrices.
      A vector has no inputs.
    role: Muon updates `hidden` matrices, RDA takes the plain mean of an
      `embedding`, and neither applies to `other`.
  """

  axes: str
  role: str

  def where(self, letters: str) -> tuple[int, ...]:
    """Returns the positions of the axes with one of these letters."""
    return tuple(k for k, x in enumerate(self.axes) if x in letters)

  @property
  def is_matrix(self) -> bool:
    return 'i' in self.axes and 'o' in self.axes

  def matrices(self, shape: Shape) -> Shape | None:
    """Returns the number, rows and columns of the matrices, if there are any."""
    if not self.is_matrix or 0 in shape:
      return None
    return tuple(
      math.prod(shape[k] for k in self.where(x)) for x in ('lb', 'i', 'o')
    )


def looks_like_embedding(name: str) -> bool:
  """Returns whether a tensor's path contains one of EMBEDDING_MARKS."""
  return any(mark in name.lower() for mark in EMBEDDING_MARKS)


def is_decayed(name: str, tensor: Tensor) -> bool:
  """Returns whether weight decay applies: to matrices other than input embeddings."""
  name = name.lower()
  is_head = 'lm_head' in name and 'embed' not in name
  # Shapes alone can make a matrix look like a stack of vectors.
  is_matrix = tensor.is_matrix or (
    tensor.axes == 'lo' and not _VECTORS.search(name)
  )
  return is_matrix and (tensor.role != EMBEDDING or is_head)


def _path(name: str, shapes: Mapping[str, Shape]) -> tuple[str, ...]:
  """Splits a name, and drops the attribute of a Flax variable or box."""
  if f'{name.removesuffix("value")}query' not in shapes:
    name = re.sub(r'/\.?(raw_)?value$', '', name)
  return tuple(re.split(r'[/.]', name.lower()))


def _attention(shapes: Mapping[tuple[str, ...], Shape]) -> dict[object, str]:
  """Finds the projections of attention layers that have an axis of heads."""
  modules: dict[tuple[str, ...], dict[str, tuple[str, ...]]] = {}
  for path, shape in shapes.items():
    own = path[:-1] if path[-1] in ('kernel', 'w') else path
    if own and len(shape) >= 3:
      modules.setdefault(own[:-1], {})[own[-1]] = path
  found: dict[object, str] = {}
  for members in modules.values():
    for query in filter(_QUERY.fullmatch, members):
      width, *heads = shapes[members[query]][-3:]
      inward = {query, *filter(_KEY_OR_VALUE.fullmatch, members)}
      outward = [
        path
        for x, path in members.items()
        if x not in inward and list(shapes[path][-3:-1]) == heads
      ]
      if outward and heads != [width, width]:
        found |= {members[x]: 'ioo' for x in inward}
        found |= dict.fromkeys(outward, 'iio')
  return found


def _last_axes(path: tuple[str, ...], shape: Shape, bias: Shape) -> str:
  """Returns the letters of the trailing axes that make up one matrix."""
  rank, is_named = len(shape), any('conv' in x for x in path)
  if rank < 2 or path[-1] in ('bias', 'scale'):
    return 'o' * rank
  if path[-1] == 'weight' and rank >= 3 and shape[-1] <= _WINDOW_MAX:
    # PyTorch and Equinox put the channels of a convolution first.
    if bias and math.prod(bias) == shape[0]:
      return 'o' + 'i' * (rank - 1)
    if is_named or (rank >= 4 and shape[-1] == shape[-2]):
      return 'o' + 'i' * min(3, rank - 1)
  is_batch = len(bias) > 1 and bias[0] == shape[0]
  if 0 < len(bias) < rank and shape[-len(bias) :] == bias and not is_batch:
    return 'i' * (rank - len(bias)) + 'o' * len(bias)
  if rank == 5 and len(set(shape[:3])) == 1 and not is_batch:
    return 'iiiio'
  if is_named or (rank >= 4 and shape[-4] == shape[-3]):
    return 'i' * min(3, rank - 1) + 'o'
  return 'io'


def _axes(shapes: Mapping[str, Shape], stacked: Set[str]) -> dict[str, str]:
  paths = {x: _path(x, shapes) for x in shapes}
  own = {x: shape[x in stacked :] for x, shape in shapes.items()}
  by_path = {paths[x]: shape for x, shape in own.items()}
  attention, found = _attention(by_path), {}
  for name, path in paths.items():
    has_bias = path[-1] in ('kernel', 'weight')
    bias = by_path.get((*path[:-1], 'bias'), ()) if has_bias else ()
    last = attention.get(path) or _last_axes(path, own[name], bias)
    found[name] = 'l' * (name in stacked) + last.rjust(len(own[name]), 'b')
  return found


def _tensor(name: str, axes: str) -> Tensor:
  if looks_like_embedding(name):
    return Tensor(axes, EMBEDDING)
  hidden = Tensor(axes, HIDDEN)
  is_hidden = hidden.is_matrix and not NOT_HIDDEN.search(name.lower())
  return hidden if is_hidden else Tensor(axes, OTHER)


def inferred(
  shapes: Mapping[str, Shape], stacked: Set[str] | None = None
) -> dict[str, Tensor]:
  """Infers the description from names and shapes; `stacked` may be known."""
  if stacked is None:
    batches = {k for k, x in _axes(shapes, set()).items() if x[:1] == 'b'}
    stacked = slices.stacked_tensors(shapes, batches)
  return {k: _tensor(k, x) for k, x in _axes(shapes, stacked).items()}


def described(shapes: Mapping[str, Shape], rules: str) -> dict[str, Tensor]:
  """Returns the description under a value of `sync.tensors`.

  Raises:
    ValueError: A rule is malformed, matches nothing or has the wrong rank.
  """
  if rules == FIRST_TENSORS:
    # Muon has read a stack of vectors as one matrix.
    stacked = slices.stacked_tensors(shapes)
    layered = {x for x in stacked if NOT_HIDDEN.search(x.lower())}
    return {
      k: _tensor(k, x) for k, x in tensor_axes.of(shapes, layered).items()
    }
  found = inferred(shapes)
  for rule in () if rules == AUTO else rules.split():
    if not (parts := _RULE.fullmatch(rule)):
      raise ValueError(f'the malformed rule {rule}')
    pattern, axes, role = parts.groups()
    try:
      names = list(filter(re.compile(pattern).search, shapes))
    except re.error as error:
      raise ValueError(f'the invalid pattern {pattern}: {error}') from error
    if not names:
      raise ValueError(f'{rule}, which matches no tensor')
    for name in names:
      new = _tensor(name, axes) if axes else found[name]
      found[name] = new._replace(role=role or new.role)
      if len(new.axes) != len(shapes[name]):
        raise ValueError(f'{rule} for {name} of shape {shapes[name]}')
      if role == HIDDEN and not new.is_matrix:
        raise ValueError(f'{rule} for {name}, which is no matrix')
  return found
