r"""`lm_1b` on four islands of eight H100 GPUs each.

Command:
  diloco-jax plan --config=lm_1b_gpu
  diloco-jax slurm --config=lm_1b_gpu --workdir=runs/lm_1b --time=4:00:00 \
    --config.data.path=TOKENS --config.data.tokenizer=tokenizer.json
Expected time: Not measured; `plan` estimates a step.
Hardware: Four hosts with eight H100s each; docs/gpus.md has smaller setups.
Result: This config has been compiled, but not run.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import lm_1b


@shipped.with_history
def get_config() -> ConfigDict:
  """Keeps the batch of `lm_1b`, and divides each island's GPUs along fsdp."""
  config = lm_1b.get_config()
  config.mesh.topology = 'h100:8'
  config.mesh.fsdp = -1
  # Steps are shorter than on TPUs, and the syncer has to keep up with them.
  config.sync.period = 48
  config.sync.fragments = 8
  return config
