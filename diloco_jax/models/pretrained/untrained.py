"""Finds the tokens that a model has never been trained on.

They all receive the same gradients, so their rows end up nearly equal, and no
adapter can make the model choose one of them.
"""

from collections.abc import Sequence

import numpy as np

from diloco_jax.models.pretrained import weights

_SAMPLES = 64
# A row is untrained if another one is this close, relative to the usual distance.
_NEAR = 0.1


def tokens(base: weights.Checkpoint, candidates: Sequence[int]) -> list[int]:
  """Returns the candidates with an untrained input or output row."""
  found: set[int] = set()
  for path, vocab in base.tables.items() if candidates else ():
    ids = [*candidates, *range(0, vocab, max(1, vocab // _SAMPLES))]
    rows, nearest = base.rows(path, ids), np.full(len(ids), np.inf)
    for first, block in base.blocks(path):
      x = block.astype(np.float32)
      squares = (rows**2).sum(1)[:, None] + (x**2).sum(1) - 2 * rows @ x.T
      squares[np.equal.outer(ids, first + np.arange(len(x)))] = np.inf
      nearest = np.minimum(nearest, squares.min(1))
    usual = np.quantile(nearest[len(candidates) :], 0.75)
    found |= {
      k
      for k, x in zip(candidates, nearest, strict=False)
      if x < _NEAR**2 * usual
    }
  return sorted(found)
