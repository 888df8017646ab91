"""Tokenizes a corpus once into shards that later starts map."""

from diloco_jax.data.text.token_cache.building import Progress
from diloco_jax.data.text.token_cache.lookup import prepare
from diloco_jax.data.text.token_cache.manifest import Manifest

__all__ = [
  'Manifest',
  'Progress',
  'prepare',
]
