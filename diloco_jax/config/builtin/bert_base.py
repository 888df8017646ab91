r"""Masked language modeling at the size of BERT-base, on four islands.

Command:
  diloco-jax plan --config=bert_base
  diloco-jax tokenize --config=bert_base --out=/runs/tokens \
    --config.data.path=CORPUS --config.data.tokenizer=/runs/tokenizer.json
  python -m diloco_jax.launch.ray_manifest --topology=v5e:2x2 --slices=4 \
    --config=bert_base --image=IMAGE \
    --config.data.path=/runs/tokens \
    --config.data.tokenizer=/runs/tokenizer.json | kubectl apply -f -
Expected time: Not measured; `plan` estimates a step.
Hardware: Four v5e:2x2 TPU slices.
Result: This config has not been run.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_history
def get_config() -> ConfigDict:
  """12 layers of 768, as in arXiv 1810.04805."""
  config = config_lib.default_config('masked_language_model')
  config.islands = 4
  config.steps = 100_000
  config.model.vocab = 30_720
  config.model.width = 768
  config.model.depth = 12
  config.model.heads = 12
  config.model.tie_embeddings = True
  config.model.rope_theta = 10_000.0
  config.model.remat = True
  config.model.scan = True
  config.data.sequence = 512
  config.data.batch = 256
  config.inner.accumulate = 4
  config.inner.lr = 1e-3
  config.inner.bf16 = True
  config.inner.warmup_steps = 1000
  config.sync.upload = 'int4'
  config.sync.download = 'int4'
  config.mesh.topology = 'v5e:2x2'
  config.mesh.data = 1
  config.mesh.fsdp = 4
  return config
