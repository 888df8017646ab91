"""What `digits_loop.py` trains, as a task; and a syncer for islands of any kind.

python experiments/bring_your_own/task.py runs/digits
"""

from collections.abc import Iterator
import pathlib
import sys
from typing import Any

import digits_loop
import jax
import ml_collections
import numpy as np
import optax

from diloco_jax import config as config_lib
from diloco_jax import launch


class DigitsTask:
  """The network, loss, data and optimizer of the loop, as they are there."""

  def init(self, key: jax.Array) -> tuple[Any, Any]:
    """Parameters; a network without running statistics has no state."""
    return digits_loop.Network().init(key, np.zeros((1, 64))), {}

  def loss(
    self, params: Any, state: Any, batch: Any, key: jax.Array, train: bool
  ) -> tuple[jax.Array, tuple[Any, dict[str, jax.Array]]]:
    """Mean cross-entropy in nats."""
    del key, train
    loss, accuracy = digits_loop.loss_fn(params, *batch)
    return loss, (state, {'accuracy': accuracy})

  def batches(self, split: str, lease: Any) -> Iterator[Any]:
    """Each island draws with its own seed, and with a new one after a restart."""
    if split == 'train':
      return digits_loop.batches([lease.lane, lease.begin])
    return iter([tuple(x[-digits_loop.HELD_OUT :] for x in digits_loop.load())])

  def inner_optimizer(self, options: Any) -> optax.GradientTransformation:
    """That of the loop, its rate included."""
    del options
    return digits_loop.tx


def get_config() -> ml_collections.ConfigDict:
  """Two islands that merge everything at every 20th step."""
  config = config_lib.default_config()
  config.islands = 2
  config.preset = 'diloco'
  config.steps = digits_loop.STEPS
  config.data.batch = digits_loop.ROWS
  config.sync.period = 20
  config.launch.address = '0.0.0.0'  # islands may come from other machines
  config.launch.port = 8476
  return config


if __name__ == '__main__':
  launch.serve(
    config_lib.resolve(get_config()), pathlib.Path(sys.argv[1]), DigitsTask()
  )
