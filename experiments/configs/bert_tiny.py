r"""Masked language modelling on bytes, in the shape of BERT-tiny.

Command:
  python -m diloco_jax train --config=experiments/configs/bert_tiny.py \
    --workdir=runs/bert_tiny
Expected time: minutes. Hardware: two CPU cores. Result: see
experiments/language/README.md.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """Two layers with two heads; 0.13 M parameters."""
  config = config_lib.default_config('masked_language_model')
  config.islands = 4
  config.steps = 1500
  config.model.heads = 2
  config.inner.lr = 3e-3
  config.sync.fragments = 12
  config.sync.period = 24
  return config
