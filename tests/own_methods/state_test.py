"""What a join, a recovery, a rollback and a reset do with a rule's state."""

import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import algorithm
from diloco_jax.protocol.messages import CaptureId
from diloco_jax.protocol.messages import Version
from diloco_jax.transport.base import Payload
from tests.island.exchanges import Fragments

# Its state is the value that it began with, plus 100 for each merge.
RULE = algorithm.IslandRule(
  lambda x: x['w'][0], None, lambda _, merge, state: (merge.new, state + 100)
)


class Island:
  def __init__(self):
    self.params = {'w': jnp.zeros(2)}
    partition = algorithm.partition(self.params, 1)
    self.fragments = Fragments(partition, adopt='overwrite', rule=RULE)
    self.fragments.is_training = False

  def receive(self, version, value, is_reset=False):
    """Returns the state after the adoption."""
    theta = {'w': np.full(2, value, np.float32)}
    payload = Payload(
      'f32', algorithm.to_buffers(algorithm.encode(theta, 'f32'))
    )
    assert self.fragments.stage(
      0, version, algorithm.tree_digest(theta), 'overwrite', None, payload
    )
    if is_reset:
      self.params = self.fragments.adopt(self.params, 0, None)
    self.params = self.fragments.adopt(self.params, 0, version)
    assert self.params['w'][0] == value
    self.fragments.capture(
      self.params, 0, CaptureId(1, 1)
    )  # It needs the state.
    (state,) = self.fragments.saved_memory().values()
    return state


@pytest.fixture
def island():
  island = Island()
  assert island.receive(Version(1, 0), 1) == 1
  island.fragments.is_training = True
  assert island.receive(Version(1, 5), 2) == 101
  return island


@pytest.mark.parametrize(
  ('version', 'value', 'is_reset', 'state'),
  [((2, 5), 2, False, 101), ((2, 3), 7, False, 7), ((1, 6), 3, True, 102)],
  ids=['recovery', 'rollback', 'reset'],
)
def test_while_it_trains(island, version, value, is_reset, state):
  assert island.receive(Version(*version), value, is_reset) == state


@pytest.mark.parametrize(('merges', 'value', 'state'), [(5, 2, 101), (9, 3, 3)])
def test_a_checkpoint_holds_only_for_its_version(island, merges, value, state):
  again = Island()
  again.fragments.take_up(
    island.fragments.anchors, island.fragments.saved_memory()
  )
  assert again.receive(Version(2, merges), value) == state
