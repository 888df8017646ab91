"""A whole corpus as two arrays of tokens.

Training reads the shards of `token_cache` instead, which works at any size.
"""

import functools
import hashlib

from absl import logging
import numpy as np

from diloco_jax.data import corpus_v1
from diloco_jax.data import token_cache
from diloco_jax.data import tokens
from diloco_jax.data.corpus_v1 import ARRAY_RECORD
from diloco_jax.data.corpus_v1 import HELD_OUT_PERCENT
from diloco_jax.data.corpus_v1 import LIBRARIES
from diloco_jax.data.corpus_v1 import PROBLEMS_MAX
from diloco_jax.data.corpus_v1 import TEST
from diloco_jax.data.corpus_v1 import TRAIN
from diloco_jax.data.corpus_v1 import Corpus
from diloco_jax.data.corpus_v1 import is_held_out
from diloco_jax.data.options import DataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

__all__ = [
  'ARRAY_RECORD', 'HELD_OUT_PERCENT', 'LIBRARIES', 'PROBLEMS_MAX', 'TEST',
  'TRAIN', 'Corpus', 'is_held_out', 'load',
]  # fmt: skip


@functools.lru_cache(maxsize=4)
def load(path: str = '', tokenizer: str = '') -> Corpus:
  """Returns the corpus at a path, or the standard library's source.

  Args:
    path: A value of `data.path`. If empty, the default corpus.
    tokenizer: A value of `data.tokenizer`. If empty, tokens are bytes.

  Raises:
    UserError: If the input is missing, empty or malformed.
  """
  if not path:
    return corpus_v1.load(path, tokenizer)
  made = token_cache.prepare(DataOptions(path=path, tokenizer=tokenizer))
  if made.chat:
    fix = 'the task language_model reads it'
    raise UserError([Problem(path, 'chat data', 'text', fix)])
  logging.info('%s', made.summary)

  def joined() -> list[np.ndarray]:
    return [token_cache.read_split(made, split) for split in (TRAIN, TEST)]

  if tokenizer:  # Processes share the pages of the joined files.
    key = f'{made.fingerprint}-{np.dtype(made.dtype).name}'
    train, test = tokens.kept(key, (TRAIN, TEST), joined)
  else:
    train, test = joined()
  digest = hashlib.sha256(train.data)
  digest.update(test.data)
  return Corpus(train, test, digest.hexdigest(), made.documents)
