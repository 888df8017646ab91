"""The models that are timed, and their synthetic tokens."""

from collections.abc import Mapping
import pathlib
from typing import NamedTuple

from ml_collections import ConfigDict
import numpy as np

from diloco_jax import config as config_lib

PEAK_FLOPS_PER_S = 989.5e12  # Of an H100 or an H200, in dense bfloat16.
END_TOKEN = 0
_DOCUMENT_TOKENS = 512  # On average.


class Model(NamedTuple):
  """A transformer, and the rows of its batch."""

  vocab: int
  width: int
  depth: int
  heads: int
  mlp: int
  length: int
  rows: int
  qk_norm: bool = False

  @property
  def flops_per_token(self) -> int:
    """As in PaLM, all attention scores count, and nothing that is recomputed."""
    layer = 4 * self.width**2 + 3 * self.width * self.mlp
    weights = self.depth * layer + self.width * self.vocab
    return 6 * weights + 12 * self.depth * self.width * self.length

  def tokens(self, count: int) -> np.ndarray:
    """Returns documents whose tokens follow Zipf's law, and can be learned."""
    rng = np.random.default_rng(0)
    chances = 1 / np.arange(1, self.vocab)
    found = 1 + rng.choice(len(chances), count, p=chances / chances.sum())
    # Every second token follows from the one before it.
    found[1::2] = 1 + found[: count - 1 : 2] * 7 % len(chances)
    found[rng.random(count) < 1 / _DOCUMENT_TOKENS] = END_TOKEN
    return found.astype(np.int32)

  def batch(self, rows: int) -> np.ndarray:
    return self.tokens(rows * (self.length + 1)).reshape(rows, -1)

  def corpus(self, folder: pathlib.Path) -> str:
    """Writes a token file with 512 batches, and returns its path."""
    path = folder / 'tokens.npy'
    np.save(path, self.tokens(512 * self.rows * self.length).astype(np.uint16))
    return str(path)

  @property
  def settings(self) -> dict[str, object]:
    return {
      'model.vocab': self.vocab,
      'model.width': self.width,
      'model.depth': self.depth,
      'model.heads': self.heads,
      'model.mlp_size': self.mlp,
      'model.qk_norm': self.qk_norm,
      'model.rope_theta': 10_000.0,
      'data.sequence': self.length,
      'data.batch': self.rows,
      'inner.bf16': True,
    }

  def config(self, changes: Mapping[str, object]) -> ConfigDict:
    config = config_lib.default_config()
    config.update_from_flattened_dict({**self.settings, **changes})
    return config


TOY = 'toy'  # It rehearses a job on a CPU.
MODELS = {
  TOY: Model(320, 32, 1, 2, 64, length=32, rows=4),
  '17m': Model(8192, 384, 6, 6, 1024, length=512, rows=16),
  '178m': Model(32_000, 1024, 9, 8, 2688, length=2048, rows=32),
  '1b': Model(32_768, 2048, 18, 16, 5632, length=2048, rows=16, qk_norm=True),
}
