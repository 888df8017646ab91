"""`merge` pairs tensors by their keys, whatever their type and order."""

import collections

import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax import algorithm


def _merged(theta, deltas, is_embedding):
  tx, weights = optax.sgd(1.0), jnp.ones(len(deltas))
  return algorithm.merge(
    theta, tx.init(theta), deltas, weights, tx=tx, is_embedding=is_embedding
  )[0]


def test_an_ordered_dict_is_paired_by_name():
  delta = collections.OrderedDict(q=jnp.ones(1), k=jnp.full(1, 5.0))
  assert _merged(dict.fromkeys('qk', jnp.zeros(1)), [delta], {}) == {
    'q': -1,
    'k': -5,
  }


def test_a_tuple_key_can_name_an_embedding():
  key = ('embed', 'embedding')
  new = _merged(
    {key: jnp.zeros(2)}, [{key: x} for x in jnp.eye(2)], {key: True}
  )
  np.testing.assert_allclose(new[key], -0.5)
