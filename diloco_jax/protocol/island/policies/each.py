"""An island of asynchronous Local-SGD, whose every round is its own."""

from diloco_jax.protocol.island.policies.lock_step import LockStep


class Each(LockStep):
  """It keeps a fixed schedule too, but its slots are numbered for it alone.

  The syncer merges its capture at once, so it waits for no other island.
  """
