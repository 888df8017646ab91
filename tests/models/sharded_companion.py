"""Compares sharded fused attention and chunked losses with plain ones.

It runs with eight CPU devices, on which the TPU kernel is interpreted.
"""

import dataclasses
import re

import jax
import numpy as np

from diloco_jax.data.options import DataOptions
from diloco_jax.models.options import ModelOptions
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.training import sharding
from diloco_jax.training.inner_optimizer import InnerOptions
from diloco_jax.training.trainer import Trainer

# One key-value head cannot be split along the tensor axis.
PLAIN = ModelOptions(
  vocab=300, width=32, depth=2, heads=4, kv_heads=1, head_size=64, scan=True,
  attention='xla', loss_chunk=-1,
)  # fmt: skip
DATA = DataOptions(sequence=128, batch=4, mask_documents=True, end_token=0)
BATCH = {'tokens': np.random.default_rng(0).integers(0, 30, (4, 129), np.int32)}


def compiled_gradient(model, devices, **mesh):
  trainer = Trainer(
    LanguageModelTask(model, DATA, 0),
    InnerOptions(),
    sharding.MeshOptions(**mesh),
    seed=0,
    batch_size=4,
    devices=devices,
  )

  def loss(params, batch):
    return trainer.model.loss(params, {}, batch, jax.random.key(0))[0]

  step = jax.jit(
    jax.value_and_grad(loss), out_shardings=(None, trainer.param_shardings)
  )
  batch = trainer.place(BATCH)
  compiled = step.lower(trainer.carry[0], batch).compile()
  return trainer, batch, compiled


def main():
  trainer, batch, compiled = compiled_gradient(PLAIN, jax.devices()[:1])
  params = jax.device_get(trainer.init())
  expected = compiled(trainer.put(params), batch)
  fused = dataclasses.replace(
    PLAIN, attention='splash', loss_chunk=50, remat=True,
    remat_policy='attention',
  )  # fmt: skip
  trainer, batch, compiled = compiled_gradient(
    fused, jax.devices(), data=2, fsdp=2, tensor=2
  )
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-4 * np.abs(y).max()),
    compiled(trainer.put(params), batch),
    expected,
  )
  # Devices exchange the head and its gradient, but not once for each chunk.
  exchanges = [
    line
    for line in compiled.as_text().splitlines()
    if re.search(r'32,(150|300)\].* (all-\w+|reduce-scatter)\(', line)
  ]
  assert exchanges
  assert not [line for line in exchanges if '/while/' in line], exchanges


if __name__ == '__main__':
  main()
