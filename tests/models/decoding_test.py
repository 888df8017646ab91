"""The KV cache against the plain forward pass, and grouped heads on a mesh."""

import dataclasses
import os
import pathlib
import subprocess
import sys

import jax
import numpy as np
import pytest

from diloco_jax.data.samples import DataOptions
from diloco_jax.models import transformer
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.training.inner_optimizer import InnerOptions
from diloco_jax.training.sharding import MeshOptions
from diloco_jax.training.trainer import Trainer

pytestmark = pytest.mark.integration

PLAIN = transformer.ModelOptions(
  vocab=32, width=16, depth=2, heads=4, mlp_size=24
)
GROUPED = dataclasses.replace(
  PLAIN, kv_heads=2, head_size=6, qkv_bias=True, output_bias=True,
  qk_norm=True, tie_embeddings=True, rope_factor=4.0, rope_original_length=20,
)  # fmt: skip
# With this capacity no expert drops a token.
EXPERTS = dataclasses.replace(PLAIN, experts=4, capacity=2.0, scan=True)
TOKENS = np.random.default_rng(0).integers(0, 32, (2, 12)).astype(np.int32)


@pytest.mark.parametrize('options', [GROUPED, EXPERTS])
def test_cached_logits_equal_uncached_ones(options):
  task = LanguageModelTask(options, DataOptions(), 0)
  shapes, _ = jax.eval_shape(task.init, jax.random.key(0))
  rng = np.random.default_rng(0)
  params = jax.tree.map(
    lambda x: jax.device_put(rng.normal(0, 0.5, x.shape)), shapes
  )
  decode = jax.jit(lambda *x: task.module(params).decode(*x))
  # The prompt has five tokens, and is padded with others.
  padded = np.concatenate([TOKENS[:, :5], np.full((2, 3), 9)], axis=1)
  logits, cache = decode(padded, transformer.empty_cache(options, 2, 16), 0)
  got = [logits[:, :5]]
  for position in range(5, 12):
    logits, cache = decode(TOKENS[:, position : position + 1], cache, position)
    got.append(logits)
  wanted = jax.jit(task.logits)(params, TOKENS)
  np.testing.assert_allclose(np.concatenate(got, axis=1), wanted, atol=1e-4)


def losses(mesh, devices):
  task = LanguageModelTask(
    dataclasses.replace(GROUPED, depth=1), DataOptions(), 0
  )
  inner = InnerOptions(lr=3e-2, warmup_steps=0)
  trainer = Trainer(task, inner, mesh, seed=0, batch_size=2, devices=devices)
  params, found = trainer.init(), []
  for _ in range(3):
    params, loss = trainer.step(params, {'tokens': TOKENS})
    found.append(float(loss))
  return found


@pytest.mark.slow
@pytest.mark.untimed
def test_more_tensor_shards_than_key_value_heads():
  env = os.environ | {
    'XLA_FLAGS': '--xla_force_host_platform_device_count=4',
    'PYTHONPATH': str(pathlib.Path(__file__).parents[2]),
  }
  subprocess.run([sys.executable, __file__], env=env, check=True)


if __name__ == '__main__':  # In a process with four devices.
  np.testing.assert_allclose(
    losses(MeshOptions(data=1, tensor=4), jax.devices()),
    losses(MeshOptions(), jax.devices()[:1]),
    atol=1e-4,
  )
