"""The config and the optimizer of a run that version 0.4.0's script has stored."""

import optax

from diloco_jax import config as config_lib


def optimizer(options):
  return optax.contrib.schedule_free_adamw(options.lr)


def get_config():
  config = config_lib.default_config()
  config.update_from_flattened_dict({
    'islands': 2, 'steps': 12, 'sync.period': 4, 'sync.fragments': 2,
    'model.width': 4, 'model.depth': 1, 'model.heads': 1, 'outer.momentum': 0.5,
    'data.sequence': 16, 'data.batch': 2, 'data.path': 'sums.txt',
    'inner.optimizer': 'schedule_free:optimizer', 'checkpoint.keep': 2,
    'metrics.final_eval_tokens': 64,
  })  # fmt: skip
  return config
