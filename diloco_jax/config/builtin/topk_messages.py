"""The quickstart with sparse messages in both directions.

Command:
  diloco-jax train --config=topk_messages --workdir=runs/topk_messages
Expected time: A few minutes.
Hardware: Two CPU cores and 4 GiB of memory. Nothing is downloaded.
Result: experiments/studies/parity/README.md measures these settings at sequence length
64.
Origin: The idea is that of SparseLoCo (arXiv 2508.15706), whose islands wait for each
other. For that method, use --config.method=sparseloco.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import quickstart


@shipped.with_values
def get_config() -> ConfigDict:
  """Error feedback takes the place of outer momentum."""
  config = quickstart.get_config()
  config.sync.upload = config.sync.download = 'topk'
  config.sync.topk = 240
  config.sync.error_feedback = True
  config.sync.error_decay = 0.8
  config.sync.merge = 'mean'
  config.outer.lr = 2.0
  return config
