"""A small byte-level mixture of experts.

Command:
  diloco-jax train --config=moe_tiny --workdir=runs/moe_tiny
Expected time: Several minutes.
Hardware: Two CPU cores.
Result: None is published.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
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
