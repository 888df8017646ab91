"""The quickstart with IsoLoCo's merge.

Command:
  diloco-jax train --config=isoloco --workdir=runs/isoloco
Expected time: A few minutes.
Hardware: Two CPU cores and 4 GiB of memory. Nothing is downloaded.
Result: No study has tuned or measured these settings yet.
Paper: IsoLoCo, arXiv 2607.03011, here with asynchronous islands.
"""

from ml_collections import ConfigDict

from diloco_jax.config.builtin import quickstart


def get_config() -> ConfigDict:
  """Equal singular values shorten an update, so the outer rate exceeds 1."""
  config = quickstart.get_config()
  config.sync.merge = 'isotropic'
  config.outer.lr = 1.4
  config.outer.momentum = 0.5
  return config
