r"""A small mixture of experts on bytes.

Command:
  python -m diloco_jax train --config=experiments/configs/moe_tiny.py \
    --workdir=runs/moe_tiny
Expected time: minutes. Hardware: two CPU cores. Result: see
experiments/language/README.md.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """Two of four experts for each token; 0.16 M parameters."""
  config = config_lib.default_config()
  config.islands = 4
  config.steps = 1500
  config.model.mlp_ratio = 1.0
  config.model.experts = 4
  config.inner.lr = 1.2e-2
  config.sync.fragments = 12
  config.sync.period = 24
  return config
