"""An island of Decoupled DiLoCo, which waits for no merge before the end of the run."""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import pulls
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island.policies.base import Policy
from diloco_jax.protocol.island.policies.base import Wait
from diloco_jax.protocol.island.turn import Turn


class Free(Policy):
  """It captures a fragment when that is pulled, and adopts a version once it has it."""

  def admits(
    self, turn: Turn, before: i.IslandState, held: i.Held, incoming: i.Incoming
  ) -> bool:
    return True

  def wait(self, turn: Turn, before: i.IslandState) -> Wait | None:
    """Waits only while the final rounds of a shared budget of steps are merged."""
    if not turn.settings.stops_by_steps:
      return None
    if before.boundary < before.budget_step <= turn.state.boundary:
      # This island's own steps have reached the budget of all islands, so it stops
      # even if the syncer is away. The syncer may overrule that.
      turn.set(draining=True)
    return Wait() if turn.state.draining or turn.state.closing else None

  def declare(
    self, turn: Turn, before: i.IslandState, plan: a.StepPlan, wait: Wait | None
  ) -> None:
    if wait is not None:
      has_news = bool(plan.adopt) or turn.state.closing != before.closing
      self.report_state(turn, wait, has_news=has_news)
    elif before.state == m.WAITING and plan.step > before.boundary:
      turn.set(state=m.TRAINING)  # Its next regular report says so.

  def on_pull(self, turn: Turn, pull: m.Pull) -> None:
    pulls.answer_at_next_boundary(turn, pull)

  def on_start(self, turn: Turn, fragment: int) -> None:
    turn.fragment(fragment, pull=None)
