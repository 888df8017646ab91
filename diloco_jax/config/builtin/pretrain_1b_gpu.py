r"""`pretrain_1b` on four islands of eight H100 GPUs each.

Command:
  diloco-jax plan --config=pretrain_1b_gpu
  diloco-jax slurm --config=pretrain_1b_gpu --workdir=runs/pretrain \
    --time=4:00:00 --config.data.path=TOKENS --config.data.tokenizer=tokenizer.json
Expected time: Not measured; `plan` estimates a step.
Hardware: Four hosts with eight H100s each; docs/gpus.md has smaller setups.
Result: This config has been compiled, but not run.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import pretrain_1b


@shipped.with_values
def get_config() -> ConfigDict:
  """Keeps the batch of `pretrain_1b`, in fewer microbatches."""
  config = pretrain_1b.get_config()
  config.mesh.topology = 'h100:8'
  config.inner.accumulate = 1
  return config
