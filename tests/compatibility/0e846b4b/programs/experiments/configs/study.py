"""The model and corpus of the studies, small enough for sweeps.

Command:
  diloco-jax train --config=experiments/configs/study.py --workdir=runs/study
Expected time: One to two minutes per run in virtual time, as the studies run it.
Hardware: One CPU core.
Result: See the studies that use it, such as experiments/studies/ablation/README.md.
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
