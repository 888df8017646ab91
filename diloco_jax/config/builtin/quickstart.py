"""A first run: four asynchronous islands on one small machine.

Command:
  diloco-jax train --config=quickstart --workdir=runs/quickstart
Expected time: A few minutes.
Hardware: Two CPU cores and 4 GiB of memory. Nothing is downloaded.
Result: Held-out loss is about 1.6 nats per byte.
Paper: Decoupled DiLoCo, arXiv 2604.21428, at toy size.

With `--async_mode=false`, the islands wait for each other, as in DiLoCo.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_history
def get_config() -> ConfigDict:
  """A byte-level transformer of 0.13 M parameters on Python source."""
  config = config_lib.default_config()
  config.preset = 'decoupled_diloco'
  config.islands = 4
  config.steps = 600

  config.data.sequence = 128
  config.data.batch = 8
  config.inner.lr = 1.2e-2

  # With the preset's 24 fragments, two busy cores may not keep up.
  config.sync.fragments = 12
  config.sync.period = 24
  config.sync.adopt = 'rebase'
  config.outer.lr = 1.0
  config.metrics.final_eval_tokens = 65_536  # As many as during training.
  return config
