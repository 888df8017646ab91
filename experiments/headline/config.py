r"""The studies' model on a 100 Mbit/s link, with the faults of faults.py.

Command:
  diloco-jax sweep --config=experiments/headline/config.py \
    --arms=experiments/headline/arms.py --baseline=false --seeds=1:4 \
    --workdir=runs/headline
Expected time: About 45 minutes.
Hardware: One CPU core.
Result: Against Muon data parallelism with a perfectly overlapped all-reduce, islands
  with Muon need 0.47 times the time, for a held-out loss that is 1.2% higher. That
  ratio follows from the model's size and the link. Version 0.8 made results.csv and
  loss_by_time.png.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """A step takes about as long as it does on one CPU core."""
  config = config_lib.default_config()
  config.islands, config.steps = 4, 1500
  config.data.sequence, config.data.batch = 64, 8
  config.inner.lr = 1.2e-2
  config.sync.fragments, config.sync.period = 12, 24
  config.launch.step_floor_ms = 20.0
  config.launch.latency_ms, config.launch.bandwidth_mbps = 1.0, 100.0
  config.launch.all_reduce = 'overlapped_bf16'
  config.chaos = 'experiments/headline/faults.py'
  config.checkpoint.every_s = 2.0
  config.metrics.tensorboard = False
  return config
