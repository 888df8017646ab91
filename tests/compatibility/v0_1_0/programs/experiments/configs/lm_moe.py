r"""A mixture of experts with 7 B parameters, 0.8 B for each token.

Command:
  python -m diloco_jax plan --config=experiments/configs/lm_moe.py
  python -m diloco_jax.launch.ray_manifest --topology=v5e:8x8 --slices=4 \
    --config=experiments/configs/lm_moe.py --image=IMAGE --head_memory=160Gi \
    --config.data.path=/runs/corpus \
    --config.data.tokenizer=/runs/tokenizer.json | kubectl apply -f -
Expected time: not yet run; experiments/plans/README.md estimates a step.
Hardware: four TPU slices v5e:8x8. Result: not yet run.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """Two of 32 experts for each token; eight chips share the experts."""
  config = config_lib.default_config()
  config.islands = 4
  config.steps = 20_000
  config.model.vocab = 32_768
  config.model.width = 2048
  config.model.depth = 16
  config.model.heads = 16
  config.model.mlp_ratio = 1.0
  config.model.experts = 32
  config.model.qk_norm = True
  config.model.rope_theta = 10_000.0
  config.model.remat = True
  config.model.scan = True
  config.data.sequence = 2048
  config.data.batch = 256
  config.inner.accumulate = 4
  config.inner.lr = 3e-4
  config.inner.bf16 = True
  config.inner.warmup_steps = 1000
  config.sync.upload = 'int4'
  config.sync.download = 'int4'
  config.mesh.topology = 'v5e:8x8'
  config.mesh.data = 1
  config.mesh.fsdp = 8
  config.mesh.expert = 8
  return config
