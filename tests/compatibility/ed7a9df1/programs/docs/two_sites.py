# %% 1
from diloco_jax import config as config_lib


def get_config():
  config = config_lib.default_config()
  config.islands = 2
  config.model.width, config.model.depth = 32, 1
  config.data.sequence, config.data.batch = 64, 8
  config.data.epochs = 2.0
  config.sync.period, config.sync.fragments = 8, 2
  return config
