r"""A language model with 125 M parameters, on 32 islands in virtual time.

Command:
  diloco-jax plan --config=experiments/configs/virtual_125m.py
  diloco-jax sweep --config=experiments/configs/virtual_125m.py \
    --workdir=runs/125m \
    --grid=method=fedbuff,delayed_nesterov,decoupled_diloco,parallel_adamw \
    --config.data.path=TOKENS --config.data.tokenizer=TOKENIZER
Expected time: Not measured; `plan` estimates it.
Hardware: One machine with eight A100 GPUs of 40 GB.
Result: This config has not been run.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """Trains on 20 tokens per parameter, summed over the islands."""
  config = config_lib.default_config()
  config.method = 'fedbuff'
  config.islands = 32
  config.steps = 4800
  config.model.vocab = 32_768
  config.model.width = 768
  config.model.depth = 10
  config.model.heads = 12
  config.model.remat = True
  config.model.scan = True
  config.data.sequence = 1024
  config.data.batch = 16
  config.inner.bf16 = True
  config.launch.runtime = 'virtual'
  config.mesh.topology = 'a100:8'
  config.mesh.data = 1  # Each island has one chip.
  return config
