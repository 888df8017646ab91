"""The recipe of `pretrain_1b`, with a model that trains on a CPU.

Command:
  diloco-jax train --config=pretrain_tiny --workdir=runs/pretrain_tiny
Expected time: A few minutes.
Hardware: Two CPU cores and 4 GiB of memory. Nothing is downloaded.
Result: docs/pretraining.md uses it for every step of a pretraining project.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import pretraining
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """Trains a byte-level model on two islands, with five milestones."""
  config = config_lib.default_config()
  config.islands = 2
  config.steps = 480
  config.model.width = 64
  config.data.sequence = 64
  config.data.batch = 8
  pretraining.evaluate_every(config, steps=48)
  config.metrics.eval_tokens = 16_384
  config.metrics.final_eval_tokens = 16_384
  config.sync.period = 24
  config.sync.fragments = 8
  config.checkpoint.keep_every = 96
  pretraining.apply_recipe(config)
  return config
