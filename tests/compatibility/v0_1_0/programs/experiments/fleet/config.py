r"""A fleet of 1.2 million chips, and what is asked of it.

Command:
  python -m diloco_jax goodput --config=experiments/fleet/config.py
  python -m diloco_jax goodput --config=experiments/fleet/config.py --optimize
Expected time: under a minute. Hardware: one CPU core. Result: a table, and
CSV files and pictures in runs/goodput.
"""

from ml_collections import ConfigDict

from diloco_jax import config_fleet


def get_config() -> ConfigDict:
  """Eight islands, links of 10 Gbit/s, each chip interrupted once a year."""
  config = config_fleet.default_config()
  config.fleet.chips = 1_200_000
  config.fleet.islands = 8
  config.link.gbit_s = 10.0
  config.link.latency_s = 0.02
  config.search.goodput = 0.85
  config.search.gbit_s = 2.0
  return config
