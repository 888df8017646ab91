"""Decoupled DiLoCo with its published settings, on a small model.

Command:
  diloco-jax train --config=paper --workdir=runs/paper
Expected time: A few minutes.
Hardware: Two CPU cores and 4 GiB of memory. Nothing is downloaded.
Result: Not measured. Outer momentum of 0.9 is meant for long runs and raises
the held-out loss of one this short; see experiments/studies/ablation/README.md.
Paper: Decoupled DiLoCo, arXiv 2604.21428, sections 3 and 5.1.

Unlike the paper, it keeps the norm guard, and its rounds wait for the median island.
`sync.guards=false` and `sync.pace=quorum` remove these two departures, as
`method=decoupled_diloco` does. The file of that method lists the others.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import quickstart


@shipped.with_values
def get_config() -> ConfigDict:
  """Sets every published value, including those that are defaults."""
  config = quickstart.get_config()
  config.model.depth = 3  # Two layers have too few tensors for 24 fragments.
  config.sync.fragments = 24
  config.sync.period = 24
  config.sync.split = False
  config.sync.overlap = 2
  config.sync.quorum = 1
  config.sync.adopt = 'overwrite'
  config.sync.merge = 'rda'  # Embeddings use the mean.

  # The window is a fraction of the measured slack, within these limits.
  config.sync.grace_steps_min = 0.0
  config.sync.grace_steps_max = 1.0

  # The paper gives no values. These are DiLoCo's (arXiv 2311.08105).
  config.outer.rule = 'nesterov'
  config.outer.lr = 0.7
  config.outer.momentum = 0.9
  return config
