"""ResNet-18 on scikit-learn's digits, on four islands.

Command:
  diloco-jax train --config=resnet18_digits --workdir=runs/resnet18
Expected time: A few minutes.
Hardware: Two CPU cores and 6 GiB of memory. It needs the extra `vision`.
Result: See experiments/studies/parity/README.md.
Paper: He et al., arXiv 1512.03385, with the standard stem on 32 x 32 images.

Pass `--config.data.path=FOLDER` to train on CIFAR-10 or MNIST files.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """11 M parameters; 17 epochs of 1,437 digits on all islands together.

  Islands keep training during the last merges, so up to 20 epochs may run.
  """
  config = config_lib.default_config('image_classification')
  config.islands = 4
  config.steps = 192
  config.data.batch = 32
  config.inner.lr = 2e-3
  config.inner.warmup_steps = 20
  config.sync.period = 16
  config.sync.fragments = 8
  config.metrics.eval_every_s = 0.0
  return config
