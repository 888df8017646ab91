"""The choice of a kernel, and each kernel against attention in NumPy."""

import dataclasses
import functools
import os
import pathlib
import subprocess
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.data.options import DataOptions
from diloco_jax.errors import UserError
from diloco_jax.models import attention
from diloco_jax.models.options import ModelOptions
from diloco_jax.tasks.language_model import LanguageModelTask
from tests import companions
from tests.models import meshes

pytestmark = pytest.mark.integration

MODEL = ModelOptions(width=256, heads=4, kv_heads=2)


def inputs(length, heads, groups, dtype=jnp.float32, size=64):
  """Returns (q, k, v), a cotangent of the output, and document numbers."""
  rng = np.random.default_rng(0)
  q, k, v, cotangent = (
    jnp.asarray(rng.normal(size=(2, length, n, size)), dtype)
    for n in (heads, groups, groups, heads)
  )
  documents = np.cumsum(rng.random((2, length)) < 0.02, axis=1, dtype=np.int32)
  return (q, k, v), cotangent, documents


def reference(arrays, cotangent, documents, causal):
  """Returns the output and the gradients of q, k and v, head by head."""
  q, k, v, dy = (np.asarray(x, np.float64) for x in (*arrays, cotangent))
  y, dq, dk, dv = (np.zeros_like(x) for x in (q, q, k, v))
  rows, length, heads, size = q.shape
  for b, h in np.ndindex(rows, heads):
    own, shared = np.s_[b, :, h], np.s_[b, :, h * k.shape[2] // heads]
    weights = np.exp(q[own] @ k[shared].T / size**0.5)
    if causal:
      weights *= np.tri(length)
    if documents is not None:
      weights *= np.equal.outer(documents[b], documents[b])
    weights /= weights.sum(axis=1, keepdims=True)
    y[own] = weights @ v[shared]
    dv[shared] += weights.T @ dy[own]
    centered = dy[own] @ v[shared].T - (dy[own] * y[own]).sum(1, keepdims=True)
    dscores = weights * centered / size**0.5
    dq[own] = dscores @ k[shared]
    dk[shared] += dscores.T @ q[own]
  return y, dq, dk, dv


def check_kernel(kernel, length, groups, causal, packed, dtype):
  arrays, cotangent, documents = inputs(length, 4, groups, dtype)
  documents = documents if packed else None

  @jax.jit
  def run(arrays, documents):
    context = attention.Context(kernel, documents)
    attend = functools.partial(attention.attend, context=context, causal=causal)
    output, pull_back = jax.vjp(attend, *arrays)
    return output, *pull_back(cotangent)

  # bfloat16 has 8 significant bits, and a result is rounded several times.
  tolerance = 1e-5 if dtype == jnp.float32 else 2e-2
  expected = reference(arrays, cotangent, documents, causal)
  for got, want in zip(run(arrays, documents), expected, strict=True):
    assert got.dtype == dtype
    np.testing.assert_allclose(
      np.asarray(got, np.float64), want, atol=tolerance * np.abs(want).max()
    )


# A length of 384 has three tiles along each side, some of them skipped.
CASES = [
  (384, 2, True, False),
  (384, 4, False, True),
  (128, 1, True, True),
  (128, 2, False, False),
]


@pytest.mark.parametrize('case', CASES)
@pytest.mark.parametrize('kernel', ['xla', 'splash'])
def test_values_and_gradients(kernel, case):
  check_kernel(kernel, *case, jnp.float32)


def test_splash_in_bfloat16():
  check_kernel('splash', *CASES[2], jnp.bfloat16)


@pytest.mark.parametrize('case', CASES[2:])
def test_arguments_of_cudnn_with_the_reference_implementation_of_jax(case):
  real = jax.nn.dot_product_attention

  def stand_in(*args, implementation, **kwargs):
    assert implementation == 'cudnn'
    return real(*args, implementation='xla', **kwargs)

  with mock.patch.object(jax.nn, 'dot_product_attention', stand_in):
    check_kernel('cudnn', *case, jnp.float32)


@pytest.mark.accelerator
@pytest.mark.parametrize('case', CASES)
def test_the_fused_kernel_of_this_accelerator(case):
  device = jax.devices()[0]
  if device.platform == 'cpu':
    pytest.skip('no accelerator: set TEST_PLATFORMS to cuda or tpu')
  mesh = jax.sharding.Mesh([device], ('data',)).abstract_mesh
  choice = attention.choose(
    MODEL, case[0], jnp.bfloat16, mesh, masks_documents=case[3]
  )
  if choice.kernel == 'xla':
    pytest.skip(choice.reason)
  check_kernel(choice.kernel, *case, jnp.bfloat16)


def test_sharded_steps_equal_plain_attention_on_one_device():
  script = pathlib.Path(__file__).with_name('sharded_companion.py')
  flags = f'{os.environ.get("XLA_FLAGS", "")} {meshes.EIGHT_DEVICES}'
  done = subprocess.run(
    companions.command(script),
    env={**os.environ, 'XLA_FLAGS': flags, 'JAX_PLATFORMS': 'cpu'},
    capture_output=True,
    text=True,
    check=False,
  )
  assert done.returncode == 0, done.stderr


def test_an_end_token_belongs_to_the_document_that_it_ends():
  tokens = jnp.array([[5, 0, 7, 7, 0, 0], [0, 1, 2, 3, 4, 5]])
  assert attention.document_ids(tokens, 0).tolist() == [
    [0, 0, 1, 1, 1, 2],
    [0, 1, 1, 1, 1, 1],
  ]


def choose(device, length=256, dtype=jnp.bfloat16, train=True, tensor=1, **own):
  options = dataclasses.replace(MODEL, **own)
  mesh = meshes.abstract(device, tensor=tensor)
  return attention.choose(options, length, dtype, mesh, train=train)


@pytest.mark.usefixtures('gpu')
@pytest.mark.parametrize(
  ('device', 'changes', 'line'),
  [
    ('cpu', {}, 'xla (there is no fused kernel for CPUs)'),
    ('cpu', {'attention': 'splash'}, 'splash (interpreted on the CPU'),
    ('cpu', {'attention': 'splash', 'train': False}, 'xla (there is no'),
    ('cpu', {'attention': 'cudnn', 'train': False}, 'xla (there is no'),
    (None, {}, 'xla (no mesh says what the devices are)'),
    # A launcher without GPUs estimates the memory of islands that have them.
    (None, {'attention': 'cudnn'}, 'xla (no mesh says'),
    ('TPU v5 lite', {}, 'splash (fused kernel on TPU v5 lite)'),
    ('TPU v5 lite', {'tensor': 4}, 'splash'),
    ('TPU v5 lite', {'attention': 'xla'}, 'xla (set by model.attention)'),
    ('TPU v5 lite', {'tensor': 8}, 'xla (splash needs a number of heads'),
    ('TPU v5 lite', {'length': 200}, 'xla (splash needs a sequence length'),
    ('TPU v5 lite', {'head_size': 16}, 'xla (splash needs a head size'),
    ('TPU v3', {}, 'xla (splash needs a TPU v4'),
    ('NVIDIA A100', {'length': 200}, 'cudnn (fused kernel on NVIDIA A100)'),
    ('NVIDIA A100', {'dtype': jnp.float32}, 'xla (cudnn needs 16-bit'),
    ('NVIDIA A100', {'head_size': 20}, 'xla (cudnn needs a shape that it'),
  ],
)
def test_the_choice(device, changes, line):
  assert str(choose(device, **changes)).startswith(f'attention: {line}')


@pytest.mark.parametrize('capability', ['7.5', 'gfx90a'])
def test_other_gpus_use_plain_attention(monkeypatch, capability):
  device = mock.Mock(compute_capability=capability)
  monkeypatch.setattr(jax, 'local_devices', lambda: [device])
  assert 'compute capability 8.0' in choose('Tesla T4').reason


@pytest.mark.usefixtures('gpu')
@pytest.mark.parametrize(
  ('device', 'kernel', 'length', 'cause'),
  [
    ('cpu', 'cudnn', 256, 'an NVIDIA GPU'),
    ('TPU v5 lite', 'cudnn', 256, 'an NVIDIA GPU'),
    ('NVIDIA A100', 'splash', 256, 'a TPU v4'),
    ('TPU v5 lite', 'splash', 100, 'that 128 divides, not 100'),
  ],
)
def test_a_named_kernel_that_cannot_train_is_an_error(
  device, kernel, length, cause
):
  with pytest.raises(UserError, match=f'(?s)model.attention.*{cause}'):
    choose(device, length, attention=kernel)


@pytest.mark.parametrize('case', [(600, 2, True, True), (512, 4, False, False)])
def test_evaluation_attends_in_blocks(case):
  length, groups, causal, packed = case
  arrays, cotangent, documents = inputs(length, 4, groups)
  documents = documents if packed else None
  context = attention.Context('xla', documents, train=False)
  attend = functools.partial(attention.attend, context=context, causal=causal)
  output, pull_back = jax.vjp(attend, *arrays)
  wanted = reference(arrays, cotangent, documents, causal)
  for got, want in zip((output, *pull_back(cotangent)), wanted, strict=True):
    np.testing.assert_allclose(got, want, atol=1e-5 * np.abs(want).max())


def test_the_memory_of_an_evaluation_is_linear_in_the_length():
  def temporary_bytes(length):
    data = DataOptions(sequence=length, mask_documents=True, end_token=0)
    task = LanguageModelTask(ModelOptions(scan=True), data, 0)
    params = jax.eval_shape(task.init, jax.random.key(0))[0]
    batch = {'tokens': jax.ShapeDtypeStruct((1, length + 1), jnp.int32)}
    loss = jax.jit(lambda x, y: task.loss(x, {}, y, None, False)[0])
    return (
      loss.lower(params, batch).compile().memory_analysis().temp_size_in_bytes
    )

  assert temporary_bytes(16_384) < 4.2 * temporary_bytes(4096)
