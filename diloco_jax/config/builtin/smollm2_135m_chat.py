r"""Fine-tunes SmolLM2-135M-Instruct on chat data with LoRA, on two islands.

Command:
  diloco-jax train --config=smollm2_135m_chat --workdir=runs/chat \
    --config.data.path=CONVERSATIONS
Expected time: About 7 minutes.
Hardware: Two CPU cores and 8 GiB of memory. It needs the extra `hf` and
downloads 270 MB.
Result: See experiments/studies/chat/README.md.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import smollm2_135m


@shipped.with_values
def get_config() -> ConfigDict:
  """Each island trains on 48 steps of 256 tokens of packed conversations."""
  config = smollm2_135m.get_config()
  config.init_from = 'hf:HuggingFaceTB/SmolLM2-135M-Instruct'
  config.steps = 48
  config.lora.rank = 16
  config.data.batch = 1
  config.inner.lr = 1e-3
  # On a CPU, recomputation saves memory only within a scan.
  config.model.remat = config.model.scan = True
  config.metrics.final_eval_tokens = 512
  return config
