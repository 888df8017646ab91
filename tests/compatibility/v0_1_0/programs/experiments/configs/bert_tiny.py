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
  config.inner.lr = 1.2e-2
  config.inner.warmup_steps = 400
  # This model loses more to a long period than the dense one does.
  config.sync.merge = 'mean'
  config.sync.fragments = 2
  config.sync.period = 4
  return config
