r"""Fine-tunes the published SmolLM2-135M on two islands of one CPU core each.

Command:
  diloco-jax train --config=smollm2_135m --workdir=runs/smollm2 \
    --config.data.path=TEXT
Expected time: About 20 minutes.
Hardware: Two CPU cores and 16 GiB of memory. It needs the extra `hf` and
downloads 270 MB.
Result: See experiments/studies/chat/README.md.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """Each island trains on 88 steps of 512 tokens, 45,056 tokens in all."""
  config = config_lib.default_config()
  config.init_from = 'hf:HuggingFaceTB/SmolLM2-135M'
  config.islands = 2
  config.steps = 88

  config.data.sequence = 256
  config.data.batch = 2
  config.inner.lr = 3e-4
  config.inner.warmup_steps = 4
  config.inner.weight_decay = 0.0

  # So short a run needs a short period: each fragment is merged 11 times.
  config.sync.period = 8
  config.sync.fragments = 8
  config.sync.upload = 'int8'
  config.sync.download = 'int8'
  # The first step is slow, and comes before any step time has been measured.
  config.sync.limits.lease_s = 45.0

  # Both cores are busy, so the model is evaluated only at the end.
  config.metrics.eval_every_s = 0.0
  config.metrics.final_eval_tokens = 8192
  return config
