"""The transformation merges with the precision of a syncer."""

import re

import jax
import numpy as np
import optax

from diloco_jax import algorithm


def test_only_a_merge_and_an_outer_step_have_the_highest_precision():
  def squared(x):
    return jax.tree.map(lambda y: y @ y, x)

  def precisions(inner=lambda x: x, outer=lambda x: x, merge=lambda x: x):
    tx = algorithm.diloco(
      optax.stateless(lambda x, _: inner(x)),
      optax.stateless(lambda x, _: outer(x)),
      period=1,
      merge=lambda deltas, _: jax.tree.map(merge, deltas[0]),
    )
    params = np.zeros((2, 3, 3), np.float32)
    lowered = jax.jit(tx.update).lower(params, tx.init(params), params)
    return set(re.findall(r'precision = \[(\w+)', lowered.as_text()))

  assert precisions(merge=squared) == precisions(outer=squared) == {'HIGHEST'}
  assert precisions(inner=squared) == {'DEFAULT'}
