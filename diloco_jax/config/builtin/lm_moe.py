r"""A mixture of experts with 7B parameters, 0.8B of them active per token.

Command:
  diloco-jax plan --config=lm_moe
  diloco-jax tokenize --config=lm_moe --out=/runs/tokens \
    --config.data.path=CORPUS --config.data.tokenizer=/runs/tokenizer.json
  python -m diloco_jax.launch.ray_manifest --topology=v5e:8x8 --slices=4 \
    --config=lm_moe --image=IMAGE \
    --config.data.path=/runs/tokens \
    --config.data.tokenizer=/runs/tokenizer.json | kubectl apply -f -
Expected time: Not measured; `plan` estimates a step.
Hardware: Four v5e:8x8 TPU slices.
Result: This config has not been run.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import lm_1b


@shipped.with_history
def get_config() -> ConfigDict:
  """Two of 32 experts for each token; eight chips share the experts."""
  config = lm_1b.get_config()
  config.model.depth = 16
  config.model.mlp_ratio = 1.0
  config.model.experts = 32
  config.data.batch = 256
  # Steps are short for so many parameters, and the syncer has to keep up.
  config.sync.period = 72
  config.sync.fragments = None  # The preset's 24 need less device memory.
  # The optimizer state is too large for a rejoining island to get from a peer.
  config.inner.rewarm = 100
  config.mesh.topology = 'v5e:8x8'
  config.mesh.fsdp = 8
  config.mesh.expert = 8
  return config
