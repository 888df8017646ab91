"""Tokenizes a corpus once into shards that later starts map."""

from diloco_jax.data.text.token_cache.building import Progress
from diloco_jax.data.text.token_cache.folders import cache_folder
from diloco_jax.data.text.token_cache.lookup import prepare
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.data.text.token_cache.manifest import Shard
from diloco_jax.data.text.token_cache.prepared import read_split

__all__ = [
  'Manifest',
  'Progress',
  'Shard',
  'cache_folder',
  'prepare',
  'read_split',
]
