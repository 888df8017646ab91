"""Streaming DiLoCo: fragments are merged in turn while training continues.

Command:
  diloco-jax train --config=streaming_diloco --workdir=runs/streaming_diloco
Expected time: A few minutes.
Hardware: Two CPU cores.
Result: See experiments/studies/ablation/README.md.
Paper: Streaming DiLoCo, arXiv 2501.18512. Its H and P grow with the model;
this config uses the preset's.
"""

from ml_collections import ConfigDict

from diloco_jax.config import shipped
from diloco_jax.config.builtin import diloco


@shipped.with_values
def get_config() -> ConfigDict:
  """The quickstart's model and data with the streaming algorithm."""
  config = diloco.get_config()
  config.preset = 'streaming_diloco'
  return config
