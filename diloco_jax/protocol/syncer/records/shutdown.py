"""Why a run ends, and how far that is."""

from diloco_jax.protocol.immutable import Record


class Ending(Record):
  """The end of a run. Islands hear of it only after the event log has it.

  Attributes:
    end_reason: Why this syncer is ending, or ''.
    ended_elsewhere: Why another shard of the syncer has completed the run, or ''.
    exported: The digest of the final model, once that is on disk.
    params_digest: The same, once the event log has it.
    is_hurried: Whether it was told to stop after its export had begun.
    returned: Whether the run was already complete when this syncer started.
  """

  end_reason: str = ''
  ended_elsewhere: str = ''
  exported: str = ''
  params_digest: str = ''
  is_hurried: bool = False
  returned: bool = False
