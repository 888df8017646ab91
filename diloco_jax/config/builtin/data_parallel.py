"""The data-parallel baseline, which averages gradients at every step.

Command:
  diloco-jax train --config=data_parallel --workdir=runs/data_parallel
Expected time: Several minutes.
Hardware: Two CPU cores.
Result: See experiments/studies/ablation/README.md.

One island trains on islands * data.batch sequences per step, so it sees as many
tokens as the runs that it is compared with.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import diloco


@shipped.with_values
def get_config() -> ConfigDict:
  """The quickstart's model, data and tokens without any islands."""
  config = diloco.get_config()
  config.preset = 'data_parallel'
  config.inner.lr = 1.2e-2
  return config
