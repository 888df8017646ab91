r"""Pretrains the model of `lm_1b` with Muon, on four TPU slices.

Command:
  diloco-jax plan --config=pretrain_1b
  diloco-jax tokenize --config=pretrain_1b --out=/runs/tokens \
    --config.data.path=CORPUS --config.data.tokenizer=/runs/tokenizer.json
  python -m diloco_jax.launch.ray_manifest --topology=v5e:4x4 --slices=4 \
    --config=pretrain_1b --image=IMAGE \
    --config.data.path=/runs/tokens \
    --config.data.tokenizer=/runs/tokenizer.json | kubectl apply -f -
Expected time: Not measured; `plan` estimates a step.
Hardware: Four v5e:4x4 TPU slices.
Result: This config has been lowered for TPUs, but neither compiled nor run.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import pretraining
from diloco_jax.config import shipped


@shipped.with_history
def get_config() -> ConfigDict:
  """Trains 1B parameters on 20 tokens each, summed over the islands."""
  config = config_lib.default_config()
  config.islands = 4
  config.steps = 20_000
  pretraining.apply_size(config, '1b')
  config.data.batch = 128

  config.inner.warmup_steps = 500
  config.sync.period = 48
  config.sync.fragments = 8
  config.checkpoint.keep_every = 960
  pretraining.apply_recipe(config)

  # Neither the layers nor the logits are recomputed.
  config.model.loss_chunk = -1
  config.inner.accumulate = 4
  config.inner.bf16 = True
  config.mesh.topology = 'v5e:4x4'
  config.mesh.data = 1
  config.mesh.fsdp = -1
  return config
