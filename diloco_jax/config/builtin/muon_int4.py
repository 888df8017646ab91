"""The quickstart with Muon as the inner optimizer, and 4-bit messages.

Command:
  diloco-jax train --config=muon_int4 --workdir=runs/muon_int4
Expected time: A few minutes.
Hardware: Two CPU cores and 4 GiB of memory. Nothing is downloaded.
Result: experiments/studies/parity/README.md measures these settings at sequence
length 64.
Origin: The optimizers follow MuLoCo (arXiv 2505.23725), whose islands wait for each
other. For that method, use --config.method=muloco.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import quickstart


@shipped.with_history
def get_config() -> ConfigDict:
  """The settings that did best for four islands in the parity study."""
  config = quickstart.get_config()
  config.inner.optimizer = 'muon'
  config.inner.muon_lr = 0.036
  config.inner.muon_momentum = 0.9
  config.inner.lr = 0.03
  config.inner.min_lr_ratio = 0.0
  config.inner.weight_decay = 0.05
  config.sync.merge = 'mean'
  # Four-bit messages pay for half the period.
  config.sync.period = 12
  config.sync.upload = config.sync.download = 'int4'
  config.outer.lr = 0.8
  config.outer.momentum = 0.6
  return config
