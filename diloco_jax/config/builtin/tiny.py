"""A smoke test with two islands and two global steps.

Command:
  diloco-jax train --config=tiny --workdir=runs/tiny
Expected time: Less than a minute.
Hardware: Any CPU.
Result: The run completes; it is too short to learn anything.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_history
def get_config() -> ConfigDict:
  """A toy model that exercises every component."""
  config = config_lib.default_config()
  config.islands = 2
  config.steps = 2
  config.model.width = 16
  config.model.depth = 1
  config.model.heads = 2
  config.data.sequence = 16
  config.data.batch = 2
  config.inner.warmup_steps = 1
  config.sync.fragments = 2
  config.sync.period = 2
  config.sync.overlap = 1  # Presets that wait need it below the period.
  config.launch.runtime = 'threads'
  config.metrics.eval_tokens = 64
  config.metrics.final_eval_tokens = 1024
  config.metrics.tensorboard = False
  return config
