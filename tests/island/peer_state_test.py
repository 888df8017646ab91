"""The optimizer state that a newcomer receives from a peer."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax.island import inner_state

pytestmark = pytest.mark.integration


def state(seed):
  values = jax.random.normal(jax.random.key(seed), (2048, 1024))
  adam = optax.ScaleByAdamState(
    jnp.int32(seed), {'w': values}, {'w': values**2}
  )
  return {'optimizer': adam, 'master': values, 'key': jax.random.key(seed)}


def test_only_moments_are_rounded():
  donor = inner_state.InnerState(state(1), None)
  donor.forget_first()
  if not donor.can_copy(waits=False):  # Its memory is prepared on a thread.
    donor._room.result()
  assert donor.can_copy(waits=False)
  digest, payload = inner_state.to_payload(donor.copied()())
  assert payload.nbytes // 2**20 == 16

  newcomer = inner_state.InnerState(state(2), None)
  assert newcomer.take(digest, payload)
  got, wanted = newcomer.value, donor.value
  assert got['key'] == wanted['key'] and got['optimizer'].count == 1
  np.testing.assert_array_equal(got['master'], wanted['master'], strict=True)
  for x, y in zip(
    *(jax.tree.leaves(z['optimizer']) for z in (got, wanted)), strict=True
  ):
    np.testing.assert_allclose(x, y, rtol=2**-8, strict=True)


def test_an_island_that_waits_gives_its_state_at_once():
  assert inner_state.InnerState(state(1), None).can_copy(waits=True)
