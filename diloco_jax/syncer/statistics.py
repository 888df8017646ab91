"""Combines the statistics of each fragment's merges into a row of metrics."""

from collections.abc import Sequence
import math

import numpy as np

from diloco_jax.syncer.combining import Measurement


class Statistics:
  """Keeps the statistics of each fragment's newest merge.

  One thread may call `put` while another calls `row`.
  """

  def __init__(self, sizes: Sequence[int]) -> None:
    self._sizes = sizes
    self._logged: dict[int, int] = {}
    self._newest: dict[int, Measurement] = {}
    self.staleness: dict[int, int] = {}  # Of each island's newest update.

  def put(self, fragment: int, measured: Measurement) -> None:
    self._newest[fragment] = measured

  def row(self) -> dict[str, float]:
    """Returns the metrics of the whole model, once every fragment has some."""
    newest = self._newest.copy()
    norm = math.hypot(*(x.norm for x in newest.values()))
    if len(newest) < len(self._sizes) or not math.isfinite(norm):
      return {}
    row = {'pseudo_gradient_norm': norm}
    # Only changes are logged, because a run may have hundreds of islands.
    for island, age in self.staleness.copy().items():
      if age != self._logged.get(island):
        row[f'staleness/island_{island}'] = self._logged[island] = age
    cosines = {p: x.cosine for p, x in newest.items() if x.cosine is not None}
    if cosines:
      sizes = [self._sizes[p] for p in cosines]
      mean = np.average(list(cosines.values()), weights=sizes)
      row['pseudo_gradient_cosine'] = float(mean)
    return row
