"""What the stored runs have in common. See README.md one folder up."""

from diloco_jax import config as config_lib


def get_config():
  config = config_lib.default_config()
  config.islands = 2
  config.steps = 24
  config.model.width = 4
  config.model.depth = 1
  config.model.heads = 1
  config.model.tie_embeddings = True
  config.data.path = 'corpus.txt'
  config.data.cache_dir = 'cache'
  config.data.sequence = 16
  config.data.batch = 4
  config.inner.lr = 2e-2
  config.inner.warmup_steps = 4
  config.inner.total_steps = 100
  config.sync.fragments = 4
  config.sync.period = 8
  config.outer.momentum = 0.5
  config.checkpoint.every_s = 1.0
  config.checkpoint.keep = 1
  config.metrics.tensorboard = False
  config.metrics.status_port = -1
  return config
