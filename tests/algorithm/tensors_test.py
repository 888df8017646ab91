"""One description of each tensor serves Muon, IsoLoCo and the partition."""

import jax
import numpy as np
import optax
import pytest

from diloco_jax import algorithm
from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax.algorithm import isotropic
from diloco_jax.algorithm import muon
from diloco_jax.algorithm.tensors import Tensor
from diloco_jax.config import resume
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.training import inner_optimizer
from tests.migrations import earlier

MODELS = {
  'nanodo': {
    'a/query/kernel/value': ((16, 2, 8), 'ioo'),
    'a/value/kernel/value': ((16, 1, 8), 'ioo'),
    'a/attn_out_proj/kernel/value': ((2, 8, 16), 'iio'),
  },
  'bare': {
    'a/query': ((16, 2, 8), 'ioo'),
    'a/value': ((16, 2, 8), 'ioo'),
    'a/out': ((2, 8, 16), 'iio'),
  },
  'fused': {
    'qkv/kernel': ((16, 3, 2, 8), 'iooo'),
    'qkv/bias': ((3, 2, 8), 'ooo'),
  },
  'scanned': {
    's/query/kernel': ((4, 16, 2, 8), 'lioo'),
    's/out/kernel': ((4, 2, 8, 16), 'liio'),
    's/gain': ((4, 16), 'lo'),
    's/experts': ((4, 4, 16, 32), 'lbio'),
  },
  'stacked dense': {'s/kernel': ((8, 8, 8), 'lio'), 's/bias': ((8, 8), 'lo')},
  'torch': {
    '0.weight': ((64, 32, 3, 3), 'oiii'),
    '1.weight': ((64, 64, 5), 'oii'),
    '1.bias': ((64,), 'o'),
  },
  'equinox': {
    'c/weight': ((64, 32, 3, 5), 'oiii'),
    'c/bias': ((64, 1, 1), 'ooo'),
  },
  'flax convolutions': {
    'Conv_0/kernel': ((5, 4, 8), 'iio'),
    'b/kernel': ((3, 3, 3, 4, 8), 'iiiio'),
  },
}


def shaped(shapes):
  return {k: jax.ShapeDtypeStruct(x, 'f') for k, x in shapes.items()}


@pytest.mark.parametrize('name', MODELS)
def test_layouts_are_inferred(name):
  model = MODELS[name]
  params = shaped({k: x[0] for k, x in model.items()})
  assert {k: x.axes for k, x in A.describe(params).items()} == {
    k: x[1] for k, x in model.items()
  }
  assert A.partition(params, 1, split=True).stacked == {
    k for k, x in model.items() if 'l' in x[1]
  }


@pytest.mark.integration
def test_an_override_reaches_all_three():
  w = np.random.default_rng(0).normal(size=(2, 16, 4)).astype('f')
  config = config_lib.default_config()
  config.sync.merge, config.sync.tensors = 'isotropic', 'w=oio head=:hidden'
  config.inner.optimizer, config.inner.weight_decay = 'muon', 0.0
  params = {'w': w, 'head': w[0]}
  run, partition, *_ = assembly.layout(config_lib.resolve(config), params)
  assert not partition.stacked
  assert muon.matrix_axes(algorithm.describe(params, run.sync.tensors))['head']
  tx, zeros = optax.sgd(1.0), jax.tree.map(np.zeros_like, params)
  merged, _ = A.merge(
    zeros,
    tx.init(zeros),
    [params],
    np.ones(1, 'f'),
    tx=tx,
    is_embedding={},
    rule='isotropic',
    tensors=partition.tensors,
  )
  assert np.linalg.cond(merged['w'].swapaxes(0, 1).reshape(16, 8)) < 1.001

  def update(x, rules):
    tx = inner_optimizer.inner_optimizer(run.inner, rules)
    return tx.update({'w': x}, tx.init({'w': x}), {'w': x})[0]['w']

  np.testing.assert_allclose(
    update(w, 'w=oio').swapaxes(0, 1).reshape(16, 8),
    update(w.swapaxes(0, 1).reshape(16, 8), 'auto'),
    atol=1e-3,
  )


@pytest.mark.parametrize(
  'rule', ['w', 'w=xy', 'v=io', 'w=ioo', '(=io', 'w=oo:hidden']
)
def test_a_bad_override_is_refused(rule):
  config = config_lib.default_config()
  config.sync.tensors = rule
  with pytest.raises(UserError, match=r'sync\.tensors'):
    assembly.layout(config_lib.resolve(config), shaped({'w': (2, 2)}))


def test_a_stored_run_keeps_its_description():
  config = config_lib.default_config()
  new = config_lib.resolve(config)
  old = earlier.loaded(new, 1, {'sync.tensors': 'legacy'})
  params = shaped({'conv/weight': (64, 32, 3, 3), 'conv/bias': (64,)})
  assert assembly.layout(resume.continued(new, old), params).partition.stacked
  assert not assembly.layout(new, params).partition.stacked


@pytest.mark.parametrize('side', [16, 300])
def test_the_isotropic_merge_leaves_directions_without_an_update(side):
  delta = np.zeros((2 * side, side), 'f')
  delta[-4:] = np.random.default_rng(0).normal(size=(4, side))
  merged = np.array(
    isotropic.merged(jax.numpy.array(delta), Tensor('io', 'hidden'))
  )
  u, values, vt = np.linalg.svd(delta[-4:], full_matrices=False)
  np.testing.assert_allclose(merged[-4:], values.mean() * u @ vt, atol=2e-3)
  np.testing.assert_allclose(merged[:-4], 0, atol=1e-5)


def test_fragments_keep_matrices_whole():
  params = shaped(
    {
      'lm_head': (512, 8000),
      'embed': (8000, 512),
      'a/w': (4096, 4096),
      'b/experts': (4, 512, 512),
    }
  )
  most = A.fragments_max(params, split=True, whole_matrices=True)
  for count in range(1, most + 1):
    partition = A.partition(params, count, split=True, whole_matrices=True)
    assert all(partition.names)
    for part in partition.slices.values():
      is_whole = part.shape[-2:] == part.tensor_shape[-2:]
      # Rows of an embedding are a sample of it while they outnumber its columns.
      is_sample = min(part.shape) == 512 and part.tensor in ('embed', 'lm_head')
      assert is_whole or is_sample
