r"""A dense language model of 1 B parameters on four islands.

Command:
  python -m diloco_jax plan --config=experiments/configs/lm_1b.py
  python -m diloco_jax.launch.ray_manifest --topology=v5e:4x4 --slices=4 \
    --config=experiments/configs/lm_1b.py --image=IMAGE \
    --config.data.path=/runs/corpus \
    --config.data.tokenizer=/runs/tokenizer.json | kubectl apply -f -
Expected time: not yet run; experiments/plans/README.md estimates a step.
Hardware: four TPU slices v5e:4x4. Result: not yet run.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """Twenty tokens a parameter, on all islands together."""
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
  config.sync.upload = 'int4'
  config.sync.download = 'int4'
  config.mesh.topology = 'v5e:4x4'
  config.mesh.data = 1
  config.mesh.fsdp = 16
  return config
