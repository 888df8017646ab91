r"""Asynchronous Local-SGD: every island syncs alone, as often as it can.

Command:
  python -m diloco_jax train --config=experiments/configs/async_diloco.py \
    --workdir=runs/async
Expected time: a few minutes. Hardware: two CPU cores. Result: see
experiments/async.
Paper: Asynchronous Local-SGD Training for Language Modeling, arXiv 2401.09135,
at toy size.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """The quickstart's model, merged island by island with Delayed Nesterov."""
  config = config_lib.default_config()
  config.preset = 'async_diloco'
  config.islands = 4
  config.steps = 600
  config.inner.lr = 1.2e-2
  return config
