r"""Fine-tunes a model with LoRA at sites that each bring their own data.

Command:
  diloco-jax syncer --config=sites --workdir=run --advertise=HOST:8476
Expected time: It depends on the data. A step takes about 10 s on one CPU core.
Hardware: A GPU, or a CPU with 4 GiB of memory, at each of two sites. It needs
the extra `hf`. Set `init_from` for another model and `islands` for more sites.
Result: See experiments/studies/chat/README.md.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """Three epochs over each site's data, with frequent merges."""
  config = config_lib.default_config()
  config.init_from = 'hf:HuggingFaceTB/SmolLM2-135M-Instruct'
  config.islands = 2
  config.lora.rank = 16

  config.data.epochs = 3.0
  config.data.sequence = 512
  config.data.batch = 1  # For each device of an island.
  config.inner.lr = 1e-3
  config.inner.warmup_steps = 4
  config.inner.weight_decay = 0.0
  config.model.remat = config.model.scan = True

  # Islands with different data drift apart quickly, so the period is short.
  config.sync.period = 8
  config.sync.fragments = 4
  config.sync.upload = config.sync.download = 'int8'
  config.sync.limits.lease_s = 45.0

  config.metrics.eval_tokens = config.metrics.final_eval_tokens = 8192
  return config
