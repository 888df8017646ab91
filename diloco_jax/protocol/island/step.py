"""Plans what an island does at a step boundary, which lies between two inner steps.

The training loop reports each boundary, and gets one `StepPlan` in return. The plan
says which fragments to adopt and to capture, and whether the next step may begin. A
loop that has to wait reports the same boundary again whenever something has arrived.

The mode's decisions are in `policies`, and the choice of the next samples in `samples`.
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import adoption
from diloco_jax.protocol.island import checkpoints
from diloco_jax.protocol.island import data_parallel
from diloco_jax.protocol.island import policies
from diloco_jax.protocol.island import progress
from diloco_jax.protocol.island import pulls
from diloco_jax.protocol.island import samples
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island import state_transfer
from diloco_jax.protocol.island.turn import Turn


def on_boundary(turn: Turn, step: int, tokens: int, last: bool = False) -> None:
  """Emits the plan of a boundary.

  Args:
    turn: The event that is being handled.
    step: The inner steps that the island has dispatched.
    tokens: The tokens of those steps.
    last: Whether the training loop has no further step to take.
  """
  before = turn.state
  assert step >= before.boundary and tokens >= before.tokens
  turn.set(boundary=step, tokens=tokens, closing=last, boundary_at=turn.now)
  if before.phase != i.TRAINING:  # It has not been admitted yet.
    turn.act(a.StepPlan(step=step, wait=True))
  elif (
    before.finished or _has_lost_the_syncer(turn) or (last and _may_close(turn))
  ):
    # Another shard of the syncer may keep the loop running, so it still needs samples.
    turn.act(
      a.StepPlan(step=step, stop=True, samples=samples.next_samples(turn))
    )
  else:
    _plan(turn, before)


def _plan(turn: Turn, before: i.IslandState) -> None:
  """Plans the boundary of an island that goes on training."""
  policy = policies.of(turn)
  donate = state_transfer.take_donation(turn)
  save = checkpoints.take_save(turn)
  # Adopting comes first, so that a capture is relative to the newest anchor.
  adopt = _adoptions(turn, before)
  capture = (*policy.scheduled_captures(turn), *pulls.capture_pulled(turn))
  wait = policy.wait(turn, before)
  next_samples = samples.next_samples(turn)
  # An island idles if its data set has no samples for it yet.
  idles = bool(before.data) and wait is None and samples.idles(turn)
  plan = a.StepPlan(
    step=turn.state.boundary,
    adopt=adopt,
    capture=capture,
    wait=wait is not None or idles,
    donate=donate,
    without_moments=donate and turn.state.donating[0].without_moments,
    save=save,
    samples=next_samples,
    progress=progress.advance(turn),
  )
  turn.act(plan)
  for order in capture:
    turn.act(a.Encode(fragment=order.fragment, capture=order.capture))
  if idles:
    turn.set(state=m.IDLE, waiting_slot=-1)
    if adopt or capture or before.state != m.IDLE:
      turn.report()
  else:
    policy.declare(turn, before, plan, wait)


def _adoptions(turn: Turn, before: i.IslandState) -> tuple[a.AdoptOrder, ...]:
  """Returns the changes of the island's parameters at this boundary, in order."""
  orders = []
  for p in sorted(turn.waiting):
    held = turn.held[p]
    incoming = held.incoming
    if (
      incoming
      and incoming.staged
      and policies.of(turn).admits(turn, before, held, incoming)
    ):
      orders.append(adoption.adopt(turn, p))
  if turn.settings.data_parallel:
    orders += data_parallel.on_boundary(turn)
  # To *revert* is to discard all unmerged steps. The syncer asks that of an island whose
  # updates it rejects. It is also due if others have taken over those steps' samples.
  was_given_up = samples.was_given_up(before)
  if was_given_up:  # Both fields number the island's admissions to the run.
    turn.set(revert=max(before.revert, before.starts))
  if was_given_up or before.revert > before.reverted:
    orders += adoption.revert(turn)
  return tuple(orders)


def on_pull(turn: Turn, pull: m.Pull) -> None:
  """Handles the syncer's request for a fragment."""
  if 0 <= pull.fragment < len(turn.held) and turn.state.phase == i.TRAINING:
    if pull.drain:  # The final rounds have begun.
      turn.set(draining=True)
    policies.of(turn).on_pull(turn, pull)


def _may_close(turn: Turn) -> bool:
  """Returns whether an island whose loop has ended has nothing to wait for."""
  state = turn.state
  if turn.settings.shares_budget:  # The final rounds merge its last steps.
    return False
  if not turn.settings.stops_by_steps or not state.peer or state.is_quarantined:
    return True
  # A fragment's unmerged steps begin at its `step0`.
  return all(x.step0 == state.boundary for x in turn.held)


def _has_lost_the_syncer(turn: Turn) -> bool:
  """Returns whether an island without work has waited too long for the syncer.

  While it has steps left, an island trains through any outage.
  """
  state, settings = turn.state, turn.settings
  if settings.shares_budget or settings.repeats_lost_steps:
    is_done = state.is_at_end
  else:
    is_done = state.boundary >= settings.steps and not state.epochs
  is_throttled = bool(state.pace and state.pace.holds)
  is_starved = state.state == m.IDLE and (
    samples.lacks_samples(state) or is_throttled
  )
  awaits_the_end = settings.stops_by_steps and state.state == m.WAITING
  away_s = 0.0 if state.peer else turn.now - state.lost_at
  return (
    is_done or is_starved or awaits_the_end
  ) and away_s > turn.limits.alone_s
