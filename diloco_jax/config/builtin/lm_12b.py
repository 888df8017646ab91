r"""A dense language model with 12B parameters, on four islands.

Command:
  diloco-jax plan --config=lm_12b
  diloco-jax tokenize --config=lm_12b --out=/runs/tokens \
    --config.data.path=CORPUS --config.data.tokenizer=/runs/tokenizer.json
  python -m diloco_jax.launch.ray_manifest --topology=v5e:8x8 --slices=4 \
    --config=lm_12b --image=IMAGE \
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
  """Trains on 20 tokens per parameter, summed over the islands."""
  config = lm_1b.get_config()
  config.steps = 115_000
  config.model.width = 5120
  config.model.depth = 36
  config.model.heads = 40
  config.data.batch = 256
  config.sync.fragments = None  # The preset's 24 need less device memory.
  config.inner.lr = 1.5e-4
  # The optimizer state is too large for a rejoining island to get from a peer.
  config.inner.rewarm = 100
  config.mesh.topology = 'v5e:8x8'
  config.mesh.fsdp = 64
  return config
