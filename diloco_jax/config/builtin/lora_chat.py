r"""Fine-tunes any supported model on chat data with LoRA, on accelerators.

Command:
  diloco-jax train --config=lora_chat --workdir=runs/chat \
    --config.init_from=MODEL --config.data.path=CONVERSATIONS
Expected time: Not measured; `plan` estimates a step.
Hardware: One GPU or more for each of two islands; 24 GB hold an 8 B model. It
needs the extra `hf`.
Result: See experiments/studies/chat/README.md. It has not run on an accelerator.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """Three epochs, in steps of one row of 2,048 tokens on each island."""
  config = config_lib.default_config()
  config.init_from = 'hf:HuggingFaceTB/SmolLM2-135M-Instruct'
  config.islands = 2
  config.lora.rank = 16

  config.data.epochs = 3.0
  config.data.sequence = 2048
  config.data.batch = 1  # For each device of an island.
  config.inner.lr = 2e-4
  config.inner.warmup_steps = 10
  config.inner.weight_decay = 0.0
  config.inner.bf16 = True
  config.model.remat = config.model.scan = True
  config.model.loss_chunk = 256

  config.sync.period = 8
  config.sync.fragments = 8
  config.sync.upload = 'int8'
  config.sync.download = 'int8'
  config.sync.limits.lease_s = 45.0

  config.metrics.eval_tokens = 8192
  config.metrics.final_eval_tokens = 65_536
  return config
