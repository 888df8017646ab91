r"""ResNet-18 on 224 x 224 images, on four islands.

Command:
  diloco-jax plan --config=resnet18
  python -m diloco_jax.launch.ray_manifest --topology=v5e:2x2 --slices=4 \
    --config=resnet18 --image=IMAGE | kubectl apply -f -
Expected time: Not measured; `plan` estimates a step.
Hardware: Four v5e:2x2 TPU slices.
Result: This config has not been run.

The default data is scikit-learn's digits, which needs the extra `vision`. Pass
`--config.data.path=FOLDER` to train on CIFAR-10.
"""

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import shipped


@shipped.with_values
def get_config() -> ConfigDict:
  """The 11M parameters are replicated on every chip."""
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
