"""A syncer for your own training loops, which bring the model.

Command:
  diloco-jax syncer --config=connect --workdir=runs/connect
Expected time: As long as your loops take for `steps`.
Hardware: A CPU machine with about 20 bytes of memory for each parameter.
Result: `diloco_jax.load` returns the model; see docs/loops.md.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """Two islands, which may pause for half an hour to evaluate or save."""
  config = config_lib.default_config()
  config.task = 'connect'
  config.islands = 2
  config.launch.port = 8476
  config.sync.limits.evaluating_s = 1800.0
  return config
