"""The chunked cross-entropy against NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.models import cross_entropy

RNG = np.random.default_rng(0)
FEATURES, HEAD = RNG.normal(size=(3, 7, 4)), RNG.normal(size=(4, 5))
TARGETS, WEIGHTS = RNG.integers(0, 5, (3, 7)), RNG.random((3, 7))


@pytest.mark.integration
@pytest.mark.parametrize('chunk', [-1, 0, 1, 4, 7, 21])
def test_values_and_gradients(chunk):
  def total(features, head):
    scores = cross_entropy.scores(features, head, jnp.array(TARGETS), chunk)
    return jnp.sum(scores.losses * WEIGHTS), scores

  gradients, scores = jax.jit(jax.grad(total, (0, 1), has_aux=True))(
    FEATURES, HEAD
  )
  odds = np.exp(FEATURES @ HEAD)
  chances, wanted = odds / odds.sum(-1, keepdims=True), np.eye(5)[TARGETS]
  slopes = (chances - wanted) * WEIGHTS[..., None]
  expected = (
    -np.log((chances * wanted).sum(-1)),
    chances.argmax(-1) == TARGETS,
    slopes @ HEAD.T,
    np.einsum('bld,blv->dv', FEATURES, slopes),
  )
  for got, want in zip((*scores, *gradients), expected, strict=True):
    np.testing.assert_allclose(got, want, atol=1e-5)


def head_gradient(chunk):
  def total(head, features, targets):
    return cross_entropy.scores(features, head, targets, chunk).losses.sum()

  return jax.jit(jax.grad(total))


def test_the_gradients_of_many_chunks_do_not_round_away_in_bfloat16():
  # Each token adds 0.5, and in bfloat16 128 + 0.5 is 128.
  head, features = (
    jnp.zeros((1, 2), 'bfloat16'),
    jnp.ones((1, 512, 1), 'bfloat16'),
  )
  gradient = head_gradient(1)(head, features, jnp.zeros((1, 512), int))
  assert gradient.tolist() == [[-256, 256]]


def test_the_memory_of_a_large_batch_is_that_of_a_few_chunks():
  shapes = (
    jax.ShapeDtypeStruct((8, 2**15), jnp.float32),
    jax.ShapeDtypeStruct((4, 2**13, 8), jnp.float32),
    jax.ShapeDtypeStruct((4, 2**13), jnp.int32),
  )
  whole, chunked = (
    head_gradient(x).lower(*shapes).compile().memory_analysis() for x in (-1, 0)
  )
  assert whole.temp_size_in_bytes >= 4 * 2**30
  assert chunked.temp_size_in_bytes <= 4 * 4 * cross_entropy.CHUNK_LOGITS
