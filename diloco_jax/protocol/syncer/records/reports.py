"""What an island has said about itself."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.syncer.records import NEVER


class Reported(Record):
  """An island's newest `messages.Report`, and when its parts have changed.

  Attributes:
    seq: The number of the report. Older ones are dropped.
    reported_at: When it arrived.
    state: What the island is doing, such as training or compiling.
    state_since: When that began, or last showed progress.
    step: The inner steps that it has finished. Reports never lower it.
    stepped_at: When that number last grew.
    dispatched: The newest step that it has begun, by a report or a merge.
    tokens: The tokens of its finished steps.
    baseline: Whether it has reported since its start. Only later steps earn credits.
    versions: Its version of each fragment, or nothing before it has any.
    slot: On a fixed schedule, the slot whose merge it waits for, or -1.
    captured_slot: On a fixed schedule, the newest slot that it has captured.
    loss: Its newest training loss.
    healthy: Whether its loss and its parameters are finite.
    has_inner_state: Whether its optimizer has a restored or trained state.
    draining: Whether it knows that it must take no further step.
    closing: Whether its own loop has ended, so that it leaves once it is merged.
    shares_budget: Whether it can take more or fewer steps than `steps`.
    at_end: On a fixed schedule, whether it takes no further step.
  """

  seq: int = -1
  reported_at: float = -NEVER
  state: str = m.RESTORING
  state_since: float = 0.0
  step: int = 0
  stepped_at: float = -NEVER
  dispatched: int = 0
  tokens: int = 0
  baseline: bool = False
  versions: tuple[m.Version, ...] = ()
  slot: int = -1
  captured_slot: int = -1
  loss: float | None = None
  healthy: bool = True
  has_inner_state: bool = False
  draining: bool = False
  closing: bool = False
  shares_budget: bool = False
  at_end: bool = False

  def held(self, fragment: int) -> m.Version:
    """Returns its version of a fragment, or NO_VERSION before it has one."""
    return self.versions[fragment] if self.versions else m.NO_VERSION
