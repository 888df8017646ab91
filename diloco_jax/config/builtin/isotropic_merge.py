"""The quickstart with the isotropic merge.

Command:
  diloco-jax train --config=isotropic_merge --workdir=runs/isotropic_merge
Expected time: A few minutes.
Hardware: Two CPU cores and 4 GiB of memory. Nothing is downloaded.
Result: experiments/studies/parity/README.md measures these settings at sequence length
64.
Origin: The merge rule is that of IsoLoCo (arXiv 2607.03011), whose islands wait for
each other. For that method, use --config.method=isoloco.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import quickstart


@shipped.with_values
def get_config() -> ConfigDict:
  """The settings that did best for four islands in the parity study."""
  config = quickstart.get_config()
  config.sync.merge = 'isotropic'
  config.outer.lr = 1.0
  config.outer.momentum = 0.7
  return config
