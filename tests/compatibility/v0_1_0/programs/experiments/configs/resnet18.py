r"""ResNet-18 on images of 224 x 224, on four islands.

Command:
  python -m diloco_jax plan --config=experiments/configs/resnet18.py
  python -m diloco_jax.launch.ray_manifest --topology=v5e:2x2 --slices=4 \
    --config=experiments/configs/resnet18.py --image=IMAGE | kubectl apply -f -
Expected time: not yet run; experiments/plans/README.md estimates a step.
Hardware: four TPU slices v5e:2x2. Result: not yet run.

The digits stand in for images and need the extra `vision`;
`--config.data.path=FOLDER` takes CIFAR-10.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib


def get_config() -> ConfigDict:
  """Parameters whole on every chip: there are only 11 M."""
  config = config_lib.default_config('image_classification')
  config.islands = 4
  config.steps = 5000
  config.data.size = 224
  config.data.batch = 256
  config.inner.lr = 2e-3
  config.inner.warmup_steps = 200
  config.inner.bf16 = True
  config.mesh.topology = 'v5e:2x2'
  return config
