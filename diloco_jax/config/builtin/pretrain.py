r"""Pretrains a language model of a chosen size, as in `--config=pretrain:125m`.

Command:
  diloco-jax plan --config=pretrain --topology=h100:1 --link_mbps=200 --hours=5
Expected time: `plan` estimates it; the size `toy` takes a few minutes.
Hardware: One or more GPUs for each island, or two CPU cores for `toy`.
Result: docs/rented_gpus.md leads from text to a model. Only `toy` has been trained.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import pretraining
from diloco_jax.config import shipped


@shipped.with_history
def get_config(size: str = '125m') -> ConfigDict:
  """The batch and the steps follow the number of islands, and keep the tokens."""
  config = config_lib.default_config()
  config.islands = 4
  pretraining.apply_size(config, size)
  pretraining.apply_budget(config)
  config.sync.period = 48
  config.sync.fragments = 8
  pretraining.apply_recipe(config)
  if size != pretraining.TOY:
    config.inner.bf16 = True
    config.mesh.data = 1
    config.mesh.fsdp = -1
    config.checkpoint.keep_every = 960
    config.sync.limits.start_timeout_s = 30.0  # Late islands join the run.
  return config
