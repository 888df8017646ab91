"""The Flax adapters follow a module's partitioning annotations."""

from flax import linen
from flax import nnx
import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax import tasks
from diloco_jax.runs import assembly

INIT, BATCH = jax.nn.initializers.lecun_normal(), np.ones((8, 16), 'f')


def nnx_task(axes, **more):
  def loss(model, batch, rngs):
    return nnx.Dropout(0.5)(model(batch), rngs=rngs).mean()

  init = nnx.with_partitioning(INIT, axes)
  return tasks.NnxTask(
    lambda r: nnx.Linear(16, 16, kernel_init=init, rngs=r),
    loss,
    lambda *_: [BATCH],
    **more,
  )


def linen_task(axes, **more):
  module = linen.Dense(16, kernel_init=linen.with_partitioning(INIT, axes))
  return tasks.LinenTask(
    module, lambda model, x, _: model(x).mean(), lambda *_: [BATCH], **more
  )


@pytest.mark.parametrize('make', [nnx_task, linen_task])
@pytest.mark.parametrize(
  ('axes', 'more', 'expected'),
  [
    (('data', 'model'), {}, ('fsdp', 'tensor')),
    ((('fsdp', 'tensor'),), {}, (('fsdp', 'tensor'), None)),
    (
      ('embed', 'mlp'),
      {'axis_rules': [('embed', None), ('mlp', 'fsdp')]},
      (None, 'fsdp'),
    ),
    (
      ('fsdp', None),
      {'sharding_rules': {'kernel': (None, 'tensor')}},
      (None, 'tensor'),
    ),
    (('unknown', 'fsdp'), {}, (None, 'fsdp')),
  ],
)
def test_annotations_become_shardings(make, axes, more, expected, capsys):
  config = config_lib.default_config()
  config.mesh.fsdp = config.mesh.tensor = 2
  trainer = assembly.make_trainer(
    config_lib.resolve(config), make(axes, **more), 4
  )
  assert trainer.param_shardings['kernel'].spec == jax.P(*expected)
  assert trainer.train_step.trace(BATCH).out_info[1].shape == ()
  assert ('axis_rules' in ''.join(capsys.readouterr())) == ('unknown' in axes)
