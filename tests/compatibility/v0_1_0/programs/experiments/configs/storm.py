r"""Six islands in a storm of faults: kills, freezes, cuts, a dead syncer.

Command:
  python -m diloco_jax train --config=experiments/configs/storm.py \
    --workdir=runs/storm
Expected time: 11 minutes. Hardware: 2 CPU cores. Result: exit code 0 if
every criterion of experiments/chaos/storm.py is reached.
"""

import pathlib

from ml_collections import ConfigDict

from diloco_jax import config as config_lib

PLAN = pathlib.Path(__file__).parents[1] / 'chaos' / 'storm.py'


def get_config() -> ConfigDict:
  """0.13 M parameters; each step takes at least 250 ms."""
  config = config_lib.default_config()
  config.islands = 6
  config.steps = 2300
  config.data.sequence = 64
  config.sync.fragments = 12
  config.sync.period = 24
  config.sync.overlap = 2
  config.inner.warmup_steps = 100
  config.launch.step_floor_ms = 250.0
  config.checkpoint.every_s = 20.0
  config.chaos = str(PLAN)
  config.metrics.eval_every_s = 0.0
  return config
