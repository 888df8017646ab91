"""Reads a whole corpus through the token cache."""

import types

from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import token_cache


def load(path, tokenizer=''):
  made = token_cache.prepare(DataOptions(path=path, tokenizer=tokenizer))
  train, test = (token_cache.read_split(made, x) for x in ('train', 'test'))
  return types.SimpleNamespace(train=train, test=test, documents=made.documents)
