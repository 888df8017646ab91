"""Finds the hidden matrices whose inferred description may well be wrong.

Stored runs depend on what `tensors.inferred` returns, so it cannot learn new
cases. This module changes no description. It proposes the rule of `sync.tensors`
that a user would need if the other reading is the right one.
"""

import collections
from collections.abc import Iterator, Mapping, Sequence
import re

from diloco_jax.algorithm import tensors
from diloco_jax.algorithm.slices import Shape

_EMBEDDING = re.compile(r'(?<![a-z])(embs?|vocab)(?![a-z])')
# Within a layer, these names are hidden matrices, so the path must be this short.
_OUTPUT_LAYER = re.compile(
  r'(params/)?(out|output|readout)(_?(proj|layer|dense))?'
  r'([/.](kernel|weight|w))?(/\.?value)?'
)


def _module(name: str) -> tuple[str, ...]:
  """Returns the path of the module that holds a tensor and its siblings."""
  path = re.sub(r'/\.?(raw_)?value$', '', name)
  return tuple(re.sub(r'/(kernel|weight|w)$', '', path).split('/')[:-1])


def _other_axes(shape: Shape, siblings: Sequence[Shape]) -> str:
  """Returns the axes of a batch of matrices whose first axis may not count them."""
  share_first, share_second = (
    len({x[k] for x in siblings}) == 1 for k in (0, 1)
  )
  is_short = len(shape) == 3 and shape[1] < min(shape[0], shape[2])
  if share_second and (is_short or not share_first):
    # The layers are on the second axis, as in MaxText.
    middle = 'o' if shape[0] > shape[-1] else 'i'
    return 'ib' + middle * (len(shape) - 3) + 'o'
  return 'ioo' if is_short and not share_first else ''  # They may be heads.


def alternatives(
  shapes: Mapping[str, Shape], rules: str
) -> Iterator[tuple[str, str]]:
  """Yields the name of each ambiguous hidden matrix, and its other reading.

  Args:
    shapes: The shape of each tensor, by name.
    rules: A value of `sync.tensors`. A tensor that it names is not ambiguous.

  Yields:
    The name, and the part of a rule that follows its equals sign.
  """
  own = () if rules == tensors.AUTO else rules.split()
  patterns = [x.rpartition('=')[0] for x in own]
  hidden = {
    name: x
    for name, x in tensors.inferred(shapes).items()
    if x.role == tensors.HIDDEN
  }
  batches = collections.defaultdict(list)
  for name, x in hidden.items():
    if x.axes[0] in 'lb':
      batches[_module(name)].append(shapes[name])
  for name, x in hidden.items():
    if any(re.search(pattern, name) for pattern in patterns):
      continue
    if _EMBEDDING.search(name.lower()):
      yield name, f':{tensors.EMBEDDING}'
    elif _OUTPUT_LAYER.fullmatch(name.lower()):
      yield name, f':{tensors.OTHER}'
    elif x.axes[0] in 'lb':
      if axes := _other_axes(shapes[name], batches[_module(name)]):
        yield name, axes
