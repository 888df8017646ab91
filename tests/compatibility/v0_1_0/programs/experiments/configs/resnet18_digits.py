r"""ResNet-18 on scikit-learn's digits, on four islands.

Command:
  python -m diloco_jax train --config=experiments/configs/resnet18_digits.py \
    --workdir=runs/resnet18
Expected time: a few minutes. Hardware: two CPU cores, 6 GiB of memory; needs
the extra `vision`. Result: see experiments/vision/README.md.
Paper: He et al., arXiv 1512.03385; the standard stem, images of 32 x 32.

`--config.data.path=FOLDER` takes CIFAR-10 or MNIST from files.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """11 M parameters; 17 epochs of 1,437 digits on all islands together.

  Islands train on while the last rounds are merged, so that up to 20 are made.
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
