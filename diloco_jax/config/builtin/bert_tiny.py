"""Byte-level masked language modeling with the shape of BERT-tiny.

Command:
  diloco-jax train --config=bert_tiny --workdir=runs/bert_tiny
Expected time: Several minutes.
Hardware: Two CPU cores.
Result: None is published.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """Two layers with two heads; 0.13 M parameters."""
  config = config_lib.default_config('masked_language_model')
  config.islands = 4
  config.steps = 1500
  config.model.heads = 2
  config.inner.lr = 1.2e-2
  config.inner.warmup_steps = 400
  # A long period hurts this model more than it hurts the causal one.
  config.sync.merge = 'mean'
  config.sync.fragments = 2
  config.sync.period = 4
  return config
