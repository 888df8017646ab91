"""Asynchronous Local-SGD: each island synchronizes alone, as often as it can.

Command:
  diloco-jax train --config=async_diloco --workdir=runs/async
Expected time: A few minutes.
Hardware: Two CPU cores.
Result: See experiments/studies/ablation/README.md.
Paper: Asynchronous Local-SGD Training for Language Modeling, arXiv 2401.09135,
at toy size.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import diloco


@shipped.with_values
def get_config() -> ConfigDict:
  """The quickstart's model, merged island by island with Delayed Nesterov."""
  config = diloco.get_config()
  config.preset = 'async_diloco'
  config.inner.lr = 1.2e-2
  return config
