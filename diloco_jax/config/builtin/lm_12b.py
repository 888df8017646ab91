r"""A dense language model with 12B parameters, on four islands.

Command:
  diloco-jax plan --config=lm_12b
  python -m diloco_jax.launch.ray_manifest --topology=v5e:8x8 --slices=4 \
    --config=lm_12b --image=IMAGE --head_memory=256Gi \
    --config.data.path=/runs/corpus \
    --config.data.tokenizer=/runs/tokenizer.json | kubectl apply -f -
Expected time: Not measured; experiments/plans/README.md estimates a step.
Hardware: Four v5e:8x8 TPU slices.
Result: This config has not been run.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """Trains on 20 tokens per parameter, summed over the islands."""
  config = config_lib.default_config()
  config.islands = 4
  config.steps = 115_000
  config.model.vocab = 32_768
  config.model.width = 5120
  config.model.depth = 36
  config.model.heads = 40
  config.model.qk_norm = True
  config.model.rope_theta = 10_000.0
  config.model.remat = True
  config.model.scan = True
  config.data.sequence = 2048
  config.data.batch = 256
  config.inner.accumulate = 4
  config.inner.lr = 1.5e-4
  config.inner.bf16 = True
  config.inner.warmup_steps = 1000
  config.sync.upload = 'int4'
  config.sync.download = 'int4'
  config.mesh.topology = 'v5e:8x8'
  config.mesh.data = 1
  config.mesh.fsdp = 64
  return config
