"""The chunked cross-entropy against NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.models import cross_entropy
from diloco_jax.training import flops

RNG = np.random.default_rng(0)
FEATURES, HEAD = RNG.normal(size=(3, 7, 4)), RNG.normal(size=(4, 5))
TARGETS, MASK = RNG.integers(0, 5, (3, 7)), RNG.random((3, 7)) < 0.7


@pytest.mark.integration
@pytest.mark.parametrize('chunk', [-1, 0, 1, 4, 7, 21])
def test_values_and_gradients(chunk):
  def total(features, head):
    scores = cross_entropy.scores(
      features, head, jnp.array(TARGETS), MASK, chunk
    )
    return 0.3 * scores.loss, scores

  gradients, scores = jax.jit(jax.grad(total, (0, 1), has_aux=True))(
    FEATURES, HEAD
  )
  odds = np.exp(FEATURES @ HEAD)
  chances, wanted = odds / odds.sum(-1, keepdims=True), np.eye(5)[TARGETS]
  slopes = (chances - wanted) * 0.3 * MASK[..., None]
  expected = (
    -np.log((chances * wanted).sum(-1))[MASK].sum(),
    (chances.argmax(-1) == TARGETS)[MASK].sum(),
    slopes @ HEAD.T,
    np.einsum('bld,blv->dv', FEATURES, slopes),
  )
  for got, want in zip((*scores, *gradients), expected, strict=True):
    np.testing.assert_allclose(got, want, atol=1e-5)


def total(features, head, chunk, changes=None):
  rows = None if changes is None else cross_entropy.Rows((1, 3), changes)
  targets = jnp.array(TARGETS)
  return cross_entropy.scores(features, head, targets, MASK, chunk, rows).loss


@pytest.mark.parametrize(('trained', 'products'), [((0, 1), 3), ((0,), 2)])
def test_each_logit_is_computed_once_and_a_frozen_head_has_no_gradient(
  trained, products
):
  gradient = jax.grad(lambda x, y: total(x, y, 7), trained)
  traced = jax.make_jaxpr(gradient)(FEATURES, HEAD)
  assert flops.count(traced.jaxpr) == products * 2 * TARGETS.size * HEAD.size


@pytest.mark.integration
def test_chunks_have_second_derivatives_and_those_of_changed_rows():
  def derivatives(chunk):
    gradient = jax.grad(lambda x, y, z: total(x, y, chunk, z), (0, 1, 2))
    point = FEATURES, HEAD, FEATURES[0, :2]
    return jax.jit(lambda *x: jax.jvp(gradient, x, x))(*point)

  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-4),
    derivatives(4),
    derivatives(-1),
  )


def head_gradient(chunk):
  def total(head, features, targets):
    return cross_entropy.scores(
      features, head, targets, targets >= 0, chunk
    ).loss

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


@pytest.mark.integration
def test_the_gradients_within_a_shard_map_are_those_of_the_whole_batch():
  mesh = jax.sharding.Mesh(jax.devices()[:2], 'rows')
  features, targets = jnp.array(FEATURES[:2]), jnp.array(TARGETS[:2])

  def summed(head, features, targets):
    found = cross_entropy.scores(features, head, targets, targets >= 0, 2)
    return jax.lax.psum(found.loss, 'rows')

  specs = jax.P(), jax.P('rows'), jax.P('rows')
  gradient = jax.shard_map(
    jax.grad(summed), mesh=mesh, in_specs=specs, out_specs=jax.P()
  )
  np.testing.assert_allclose(
    jax.jit(gradient)(HEAD, features, targets),
    head_gradient(-1)(HEAD, features, targets),
    atol=1e-5,
  )


def test_a_loss_scale_keeps_the_gradient_of_a_chunk_within_float16():
  # The unscaled gradient of a chunk is 512 * 0.5 * 300, which float16 lacks.
  features = jnp.full((1, 1024, 1), 300, 'float16')
  targets = jnp.zeros((1, 1024), int)

  def scaled(head):
    found = cross_entropy.scores(features, head, targets, targets >= 0, 512)
    return found.loss / 1024

  gradient = jax.jit(jax.grad(scaled))(jnp.zeros((1, 2), 'float16'))
  assert gradient.tolist() == [[-150, 150]]
