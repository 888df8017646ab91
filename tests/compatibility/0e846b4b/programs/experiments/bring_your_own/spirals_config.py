"""Trains the model in `spirals.py`; docs/extending.md explains how."""

from diloco_jax import config as config_lib


def get_config():
  config = config_lib.default_config()
  config.task = 'spirals:make_task'
  config.task_args = {'width': 64}
  config.outer.rule = 'spirals:outer_optimizer'
  config.sync.merge = 'spirals:trimmed_mean'
  config.islands = 3
  config.steps = 400
  config.data.batch = 32
  config.sync.period = 12
  config.sync.fragments = 2
  config.launch.step_floor_ms = 20.0  # Leaves time for rounds between steps.
  return config
