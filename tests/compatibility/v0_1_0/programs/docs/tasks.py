# %% 1
import itertools

import diloco_jax
import jax.numpy as jnp
import numpy as np


class Line:
  def init(self, key):
    return {'slope': jnp.zeros(2), 'offset': jnp.zeros(1)}, {}

  def loss(self, params, state, batch, key, train):
    y = batch['x'] @ params['slope'] + params['offset']
    return jnp.mean((y - batch['y']) ** 2), (state, {})

  def batches(self, split, lease):
    rng = np.random.default_rng(lease.lane if split == 'train' else 1000)
    for _ in itertools.count() if split == 'train' else range(4):
      x = rng.normal(size=(8, 2)).astype(np.float32)
      yield {'x': x, 'y': x @ np.array([1, -2], np.float32)}
# %% 2
from diloco_jax import config as config_lib

config = config_lib.default_config()
config.islands, config.steps, config.data.batch = 2, 200, 8
result = diloco_jax.run(Line(), config)
print(result.summary['eval_loss'], result.params)
# %% 3
import pathlib

from diloco_jax import launch

# The syncer:
config.launch.address, config.launch.port = '0.0.0.0', 8476
launch.serve(config_lib.resolve(config), pathlib.Path('runs/line'), task=Line())

# Each of the two islands, with its own index, and runs/line/token copied there:
launch.join(
  'HOST:8476',
  pathlib.Path('token'),
  index=0,
  workdir=pathlib.Path('island'),
  task=Line(),
)
