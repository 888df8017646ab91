"""The one Muon of the config and the gallery, against Optax's."""

import dataclasses

import jax
import numpy as np
import optax
import pytest

from diloco_jax import config as config_lib
from diloco_jax.algorithm import muon
from diloco_jax.config.builtin import tiny
from diloco_jax.planner import gpu_compiler
from diloco_jax.runs import assembly
from diloco_jax.training import sharding

SHAPES = {'a': (8, 16), 'b': (16, 8), 'c': (8, 16), 'd': (8, 8)}


def drawn(seed):
  rng = np.random.default_rng(seed)
  return {k: rng.normal(size=x).astype('f') for k, x in SHAPES.items()}


def stacking(bf16=False, shapes=SHAPES):
  mesh = sharding.make_mesh(sharding.MeshOptions(), jax.devices()[:1])
  where = jax.NamedSharding(mesh, jax.P())
  params = frozenset((k, x, where) for k, x in shapes.items())
  return muon.Hardware(bf16, params, sharding.AXES)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('hardware', 'tolerance'),
  [
    (muon.Hardware, 1e-5),
    (stacking, 1e-5),
    (lambda: stacking(shapes={'a': (8, 16), 'b': (128,)}), 1e-5),
    (lambda: stacking(bf16=True), 0.05),
  ],
)
def test_it_has_the_updates_and_the_state_of_optax(hardware, tolerance):
  rate = optax.linear_schedule(0.1, 0.0, 4)
  ours = muon.muon(rate, 0.9, 0.1)
  theirs = optax.contrib.muon(rate, beta=0.9, weight_decay=0.1)
  params = drawn(0)
  state = expected_state = theirs.init(params)
  assert jax.tree.structure(ours.init(params)) == jax.tree.structure(state)
  for step in 1, 2:
    with muon.hardware(hardware()):
      found, state = jax.jit(ours.update)(drawn(step), state, params)
    expected, expected_state = jax.jit(theirs.update)(
      drawn(step), expected_state, params
    )
    for name, x in expected.items():
      assert np.linalg.norm(found[name] - x) <= tolerance * np.linalg.norm(x)
    jax.tree.map(np.testing.assert_allclose, state, expected_state)


def products(topology, settings, **replaced):
  """Returns the number and the dtypes of the products in the optimizer's update."""
  config = tiny.get_config()
  config.model.depth = 3
  config.update_from_flattened_dict(settings | {'mesh.topology': topology})
  run = config_lib.resolve(config)
  inner = dataclasses.replace(run.inner, **replaced)
  run = dataclasses.replace(run, inner=inner)
  with gpu_compiler.as_if_on(topology):
    trainer = assembly.make_trainer(run, assembly.make_task(run), 1)
  tx = trainer.optimizer.transformation(on_island=True)
  known = dict.fromkeys(['rate', 'value', 'progress'], 1.0) | {
    'index': 0,
    'island': 0,
  }
  params, state, _ = trainer.carry
  jaxpr = jax.make_jaxpr(lambda x, y: tx.update(x, y, x, **known))(
    params, state
  )

  def factors(jaxpr):
    for eqn in jaxpr.eqns:
      if eqn.primitive.name == 'dot_general':
        yield eqn.invars[0].aval.dtype.name
      for inner in jax.extend.core.jaxprs_in_params(eqn.params):
        yield from factors(inner)

  found = list(factors(jaxpr.jaxpr))
  return len(found), set(found)


@pytest.mark.integration
@pytest.mark.parametrize(
  'settings',
  [
    {'inner.optimizer': 'muon'},
    {'method': 'muloco'},
    {'method': 'decoupled_muloco'},
    {'method': 'parallel_muon'},
  ],
)
def test_an_accelerator_stacks_equal_shapes_and_uses_bfloat16(settings):
  # An iteration has three products. There are 21 matrices, of two shapes.
  assert products('', settings) == (3 * 21, {'float32'})
  assert products('h100:1', settings) == (3 * 2, {'bfloat16'})


@pytest.mark.integration
def test_the_user_and_an_old_gpu_decide_against_bfloat16():
  plain = {'inner.optimizer': 'muon'}
  assert products('t4:1', plain)[1] == {'float32'}
  assert products('h100:1', plain | {'inner.muon_bf16': False})[1] == {
    'float32'
  }
  method = {'method': 'muloco', 'inner.muon_bf16': False}
  assert products('h100:1', method)[1] == {'float32'}
  assert products('', plain | {'inner.muon_bf16': True})[1] == {'bfloat16'}
  assert products('', plain, muon_bf16=True)[1] == {'bfloat16'}
  with jax.default_matmul_precision('highest'):
    assert products('h100:1', plain)[1] == {'float32'}
