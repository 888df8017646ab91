"""A fleet of 1.2 million chips, for the `goodput` subcommand.

Command:
  diloco-jax goodput --config=fleet
  diloco-jax goodput --config=fleet --optimize
Expected time: Less than a minute.
Hardware: One CPU core.
Result: It prints a table and writes CSV files and plots to runs/goodput.
"""

from ml_collections import ConfigDict

from diloco_jax.config import fleet


def get_config() -> ConfigDict:
  """Eight islands on 10 Gbit/s links; each chip is interrupted once a year."""
  config = fleet.default_config()
  config.fleet.chips = 1_200_000
  config.fleet.islands = 8
  config.link.gbit_s = 10.0
  config.link.latency_s = 0.02
  config.search.goodput = 0.85
  config.search.gbit_s = 2.0
  return config
