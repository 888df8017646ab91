"""Reads a whole corpus through the token cache."""

import pathlib
import tempfile
import types

import numpy as np

from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import remote
from diloco_jax.data.text import token_cache
from diloco_jax.data.text import token_stream


def read_split(made, split):
  """Returns all tokens of a split, as training reads them."""
  if not (count := made.tokens(split)):
    return np.empty(0, made.dtype)
  with tempfile.TemporaryDirectory() as folder:
    cache = remote.RangeCache(pathlib.Path(folder), 2**30)
    stream = token_stream.TokenStream(made, split, 2**32, cache)
    return stream.read(token_stream.Request(range(count)))


def load(path, tokenizer=''):
  made = token_cache.prepare(DataOptions(path=path, tokenizer=tokenizer))
  train, test = (read_split(made, x) for x in ('train', 'test'))
  return types.SimpleNamespace(train=train, test=test, documents=made.documents)
