"""DiLoCo: all islands wait while all parameters are merged at once.

Command:
  diloco-jax train --config=diloco --workdir=runs/diloco
Expected time: A few minutes.
Hardware: Two CPU cores.
Result: See experiments/studies/ablation/README.md.
Paper: DiLoCo, arXiv 2311.08105. It uses H=500; this short run uses H=30.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """The quickstart's model and data with the synchronous algorithm."""
  config = config_lib.default_config()
  config.preset = 'diloco'
  config.islands = 4
  config.steps = 600
  config.data.sequence = 128
  config.data.batch = 8
  config.inner.lr = 6e-3
  return config
