"""Islands with Muon, whose settings follow the number of islands.

Command:
  diloco-jax train --config=muloco_scaled --workdir=runs/muloco_scaled
Expected time: A few minutes.
Hardware: Two CPU cores and 4 GiB of memory. Nothing is downloaded. For more
islands, add --config.islands=16 --config.launch.runtime=virtual.
Result: experiments/studies/parity/README.md measures 1 to 32 islands at sequence
length 64 and a global batch of 32.
Paper: MuLoCo, arXiv 2505.23725, here with asynchronous islands.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """Interpolates between the settings that did best for 1, 4 and 16 islands."""
  config = config_lib.default_config()
  config.steps = 600
  config.data.sequence = 128
  config.data.batch = 8
  config.metrics.final_eval_tokens = 65_536

  config.inner.optimizer = 'muon'
  config.inner.muon_momentum = 0.9
  config.inner.beta1, config.inner.beta2 = 0.8, 0.99
  config.inner.min_lr_ratio = 0.0
  config.sync.merge = 'mean'
  config.sync.period = config.sync.fragments = 6
  config.sync.upload = config.sync.download = 'int4'

  # These are references, so they also follow a flag such as --config.islands=16.
  # An invalid number must not raise an error here, before it is validated.
  islands = 1 + abs(config.get_ref('islands').to_float() - 1)
  config.inner.muon_lr = 0.028 * islands**0.09
  config.inner.lr = 0.025 * islands**0.25
  config.inner.weight_decay = 0.1 / islands**0.5
  config.outer.lr = islands / (islands + 1)
  config.outer.momentum = 1 - 0.5 / islands**0.185
  return config
