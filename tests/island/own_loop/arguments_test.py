"""What a loop hands over is read exactly, or refused."""

import json
from unittest import mock

from flax import jax_utils
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.errors import UserError
from diloco_jax.island.own_loop import placement
from diloco_jax.island.own_loop.arguments import Arguments
from diloco_jax.storage import structure


def test_an_ambiguous_device_axis_is_asked_for():
  stacked = {'w': np.stack([np.arange(3.0)] * 2)}
  with mock.patch.object(jax, 'local_device_count', return_value=2):
    with pytest.raises(UserError, match='replicated=True or replicated=False'):
      placement.replicas(stacked, None)
    assert [placement.replicas(stacked, x) for x in (True, False)] == [2, 0]
    assert placement.replicas({'w': np.eye(2)}, None) == 0
  assert placement.replicas(jax_utils.replicate({'w': np.zeros(3)}), None) == 1
  with pytest.raises(UserError, match=r'params, x: got shape \(3,\)'):
    placement.replicas(stacked | {'x': np.ones(3)}, True)


def test_a_peers_state_keeps_the_kinds_of_its_leaves():
  own = {'key': jax.random.key(0), 'step': 0, 'host': np.zeros(2)}
  theirs = {'key': jax.random.key(1), 'step': jnp.int32(7), 'host': np.ones(2)}
  given = Arguments(jnp.ones(3), own, None, None, False)
  got = given.first_extra(own, jax.device_get(given.extra.inward(theirs)), 7)
  assert jax.tree.map(type, got) == jax.tree.map(type, own)
  assert jax.tree.all(jax.tree.map(lambda x, y: (x == y).all(), got, theirs))


def test_a_forgotten_state_and_bad_steps_are_refused():
  given = Arguments(jnp.ones(3), None, {'mean': jnp.ones(3)}, None, False)
  with pytest.raises(UserError, match='state: got nothing'):
    given.on_step(None, 1)
  with pytest.raises(UserError, match='steps: got 0'):
    given.on_step({}, 0)


def test_a_structure_is_read_back():
  x = jax.ShapeDtypeStruct((2, 0), jnp.bfloat16)
  tree = {'a/b': [None, x, {10: x, 9: x}], '0': x}
  assert structure.from_json(structure.to_json(tree))[0] == tree


@pytest.mark.parametrize(
  'change',
  [
    {'path': []},
    {'path': ['a']},
    {'path': [0]},
    {'path': ['b', 10**9]},
    {'path': ['b', {}]},
    {'shape': [-1]},
    {'dtype': 'object'},
    {'path': ['b'] * 999},
  ],
)
def test_a_bad_structure_is_refused(change):
  row = {'path': ['a'], 'shape': [1], 'dtype': 'float32'}
  with pytest.raises(ValueError, match='no valid list'):
    structure.from_json(json.dumps([row, row | {'path': ['b']} | change]))
