r"""The model and corpus of the studies: small enough for grids of runs.

Command: `python experiments/merge/run.py` and the other studies; alone
  python -m diloco_jax train --config=experiments/configs/study.py \
    --workdir=runs/study
Expected time: about half a minute a run in virtual time. Hardware: one CPU
core. Result: see the studies.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """The quickstart with sequences of half the length."""
  config = config_lib.default_config()
  config.islands = 4
  config.steps = 600
  config.data.sequence = 64
  config.data.batch = 8
  config.inner.lr = 1.2e-2
  config.sync.fragments = 12
  config.sync.period = 24
  config.checkpoint.every_s = 0.0
  config.metrics.tensorboard = False
  return config
