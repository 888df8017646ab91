"""The syncer's own checkpoints."""

from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.syncer.records import NEVER


class Snapshots(Record):
  """The newest snapshot. At most one is being saved.

  Attributes:
    snapshots: Its number.
    snapshot_at: When it was begun.
    snapshot_merges: The run's count of merges at that time.
    snapshot_saving: Whether it is still being saved.
    snapshot_s: How long the last complete one took.
  """

  snapshots: int = 0
  snapshot_at: float = -NEVER
  snapshot_merges: int = -1
  snapshot_saving: bool = False
  snapshot_s: float = 0.0
