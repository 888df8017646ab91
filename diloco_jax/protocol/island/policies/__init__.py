"""What an island does differently in each mode. `base.Policy` is their interface."""

from diloco_jax.protocol import settings
from diloco_jax.protocol.island.policies.base import Policy
from diloco_jax.protocol.island.policies.free import Free
from diloco_jax.protocol.island.policies.lock_step import LockStep
from diloco_jax.protocol.island.turn import Turn

_POLICIES = {
  settings.FREE: Free(),
  settings.LOCK_STEP: LockStep(),
  # Its slots are numbered for it alone, and merged at once, so it waits for no peer.
  settings.EACH: LockStep(),
}


def of(turn: Turn) -> Policy:
  """Returns the run's policy. It has no state of its own."""
  return _POLICIES[turn.settings.mode]
