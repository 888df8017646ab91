r"""A dense language model with 1B parameters, on four islands.

Command:
  diloco-jax plan --config=lm_1b
  diloco-jax tokenize --config=lm_1b --out=/runs/tokens \
    --config.data.path=CORPUS --config.data.tokenizer=/runs/tokenizer.json
  python -m diloco_jax.launch.ray_manifest --topology=v5e:4x4 --slices=4 \
    --config=lm_1b --image=IMAGE \
    --config.data.path=/runs/tokens \
    --config.data.tokenizer=/runs/tokenizer.json | kubectl apply -f -
Expected time: Not measured; `plan` estimates a step.
Hardware: Four v5e:4x4 TPU slices.
Result: This config has not been run.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_history
def get_config() -> ConfigDict:
  """Trains on 20 tokens per parameter, summed over the islands."""
  config = config_lib.default_config()
  config.islands = 4
  config.steps = 20_000
  config.model.vocab = 32_768
  config.model.width = 2048
  config.model.depth = 18
  config.model.heads = 16
  config.model.qk_norm = True
  config.model.rope_theta = 10_000.0
  config.model.remat = True
  config.model.scan = True
  config.data.sequence = 2048
  config.data.batch = 128
  config.inner.accumulate = 4
  config.inner.lr = 3e-4
  config.inner.bf16 = True
  config.inner.warmup_steps = 1000
  # As in INTELLECT-1, a published run with 10B parameters; see
  # docs/presets.md.
  config.outer.lr = 0.7
  config.outer.momentum = 0.9
  # Larger fragments give IsoLoCo more matrices to merge in parallel.
  config.sync.fragments = 12
  config.sync.upload = 'int4'
  config.sync.download = 'int4'
  config.mesh.topology = 'v5e:4x4'
  config.mesh.data = 1
  config.mesh.fsdp = 16
  return config
