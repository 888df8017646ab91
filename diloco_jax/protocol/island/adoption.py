"""Receiving, staging and adopting fragments (rule 6)."""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island.turn import Turn
from diloco_jax.protocol.settings import BLEND
from diloco_jax.protocol.settings import EACH
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import KEEP
from diloco_jax.protocol.settings import LOCK_STEP
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE


def on_broadcast(turn: Turn, message: m.Broadcast) -> None:
  """Keep the newest version of a fragment and have it prepared.

  Monotone: an older one is dropped; a repeat with the same digest is a no-op,
  with another digest it is refused, logged and fetched again.
  """
  if not 0 <= message.fragment < len(turn.held):
    turn.release(message.payload)
    return
  held = turn.held[message.fragment]
  newest, digest = held.anchor, held.digest
  if held.incoming is not None:
    newest, digest = held.incoming.version, held.incoming.digest
  if newest is not None and message.version <= newest:
    if message.version == newest and message.digest != digest:
      _conflict(turn, message)
    turn.release(message.payload)
    return
  if held.incoming is not None:
    turn.release(held.incoming.handle)
  if newest is not None and message.version.merges < newest.merges:
    turn.set(rolled_back=turn.state.pace is not None)
  incoming = i.Incoming(
    version=message.version,
    round=message.round,
    slot=message.slot,
    digest=message.digest,
    named=message.named,
    stride=message.stride,
    handle=message.payload,
    tokens=message.tokens,
  )
  _stage(turn, message.fragment, incoming)
  state = turn.state
  if turn.settings.indices > 1 and message.global_step != state.global_step:
    turn.expect_budget(message.global_step)
  turn.set(
    syncer_incarnation=max(
      state.syncer_incarnation, message.syncer_incarnation
    ),
    global_step=max(state.global_step, message.global_step),
  )


def _conflict(turn: Turn, message: m.Broadcast) -> None:
  held = turn.held[message.fragment]
  turn.note(
    'digest_conflict', fragment=message.fragment, version=message.version
  )
  if held.incoming is not None:  # forget it: it is re-sent until reported
    turn.release(held.incoming.handle)
    turn.fragment(message.fragment, incoming=None)


def mode_for(turn: Turn, held: i.Held, incoming: i.Incoming) -> str:
  """How the received value of a fragment is adopted.

  The first value, all of an evaluator's, and one that is newer than what a
  checkpoint held, overwrite: it may include steps that the checkpoint holds
  as pending. The value that the anchor has already changes nothing.
  """
  state = turn.state
  if held.anchor is None or state.role == m.EVALUATOR:
    return OVERWRITE
  is_same = incoming.digest == held.digest
  if state.phase == i.JOINING:
    if state.keeps_parameters:
      return KEEP
    return REBASE if is_same else OVERWRITE
  if (
    turn.settings.data_parallel
    and is_same
    and not _kept_capture(held, incoming)
  ):
    return KEEP  # A restarted syncer has only renamed the version.
  return turn.settings.adopt


def _kept_capture(held: i.Held, incoming: i.Incoming) -> m.CaptureId | None:
  """The named capture, if it is kept and not overwritten since."""
  capture = held.capture
  if capture is None or capture.detached or capture.id != incoming.named:
    return None
  return capture.id


def _stage(turn: Turn, fragment: int, incoming: i.Incoming) -> None:
  """Have a received value prepared to be adopted."""
  held = turn.held[fragment]
  capture = _kept_capture(held, incoming)
  mode = mode_for(turn, held, incoming)
  turn.fragment(
    fragment,
    incoming=incoming._replace(staged=False, capture=capture, mode=mode),
  )
  turn.act(
    a.Stage(
      fragment=fragment,
      version=incoming.version,
      digest=incoming.digest,
      handle=incoming.handle,
      mode=mode,
      base=held.anchor,
      capture=capture,
    )
  )


def on_training(turn: Turn) -> None:
  """What was prepared for joining is prepared again for training.

  What is being prepared is looked at when it is ready.
  """
  for p, held in enumerate(turn.held):
    incoming = held.incoming
    if incoming is None or not incoming.staged:
      continue
    if incoming.mode != mode_for(turn, held, incoming):
      _stage(turn, p, incoming)


def on_staged(turn: Turn, event: a.Staged) -> None:
  held = turn.held[event.fragment]
  incoming = held.incoming
  if incoming is None or incoming.version != event.version:
    return
  if not event.ok:
    turn.note('digest_wrong', fragment=event.fragment, version=event.version)
    turn.release(incoming.handle)
    turn.fragment(event.fragment, incoming=None)
    turn.set(rejected=turn.state.rejected | {event.fragment})
    turn.report()
    return
  if event.fragment in turn.state.rejected:
    turn.set(rejected=turn.state.rejected - {event.fragment})
  same = (event.base, event.capture, event.mode) == (
    held.anchor, _kept_capture(held, incoming), mode_for(turn, held, incoming),
  )  # fmt: skip
  if not same:  # prepared against what is no longer the anchor
    _stage(turn, event.fragment, incoming)
    return
  turn.fragment(event.fragment, incoming=incoming._replace(staged=True))
  _maybe_joined(turn)


def _maybe_joined(turn: Turn) -> None:
  """Before training there are no boundaries: adopt as soon as all is there."""
  if turn.state.phase != i.JOINING and turn.state.role != m.EVALUATOR:
    return
  ready = [
    p
    for p, held in enumerate(turn.held)
    if held.incoming is not None and held.incoming.staged
  ]
  if not ready:
    return
  state = turn.state
  orders = tuple(adopt(turn, p) for p in ready)
  turn.act(a.StepPlan(step=state.boundary, adopt=orders, wait=True))
  turn.report()


def adopt(turn: Turn, fragment: int) -> a.AdoptOrder:
  """Make the staged version the anchor, and settle the counters."""
  held = turn.held[fragment]
  incoming = held.incoming
  assert incoming is not None and incoming.staged
  assert held.anchor is None or incoming.version > held.anchor
  state = turn.state
  mode = incoming.mode
  capture = held.capture
  named = capture if capture and capture.id == incoming.named else None
  if named is not None:
    turn.set(
      merged=state.merged + named.c_tokens * turn.settings.sizes[fragment],
      published=state.published + named.c_steps,
    )
  inside = named if named is not None and not named.detached else None
  if mode == OVERWRITE or (mode == KEEP and incoming.digest != held.digest):
    if state.phase == i.TRAINING:  # else a dead incarnation's books have it
      _lose_rest(turn, fragment, incoming, inside)
    step0, tokens0 = state.boundary, state.tokens
  else:
    assert mode in (REBASE, BLEND, KEEP), mode
    step0 = held.step0 + (inside.c_steps if inside else 0)
    tokens0 = held.tokens0 + (inside.c_tokens if inside else 0)
  capture = turn.held[fragment].capture
  turn.fragment(
    fragment,
    anchor=incoming.version,
    digest=incoming.digest,
    step0=step0,
    tokens0=tokens0,
    incoming=None,
  )
  if fragment == 0:
    turn.set(anchor_tokens=incoming.tokens)
  if capture is not None and _resolves(turn, capture, incoming):
    drop_capture(turn, fragment, merged=named is not None)
  elif capture is not None:
    _move_timeline(turn, fragment, held, capture)
  turn.release(incoming.handle)
  return a.AdoptOrder(fragment=fragment, version=incoming.version)


def on_revert(turn: Turn, message: m.Revert) -> None:
  """What this island made is refused again and again: it is to be dropped."""
  state = turn.state
  if message.seq <= state.reverted:  # the answer was lost
    _say_reverted(turn, message.seq)
  elif state.phase == i.TRAINING:
    turn.set(revert=message.seq)


def discard_steps(turn: Turn, fragment: int) -> a.AdoptOrder:
  """Returns to the anchor, and counts the steps since then as lost."""
  _lose_rest(turn, fragment, None, None)
  turn.fragment(fragment, step0=turn.state.boundary, tokens0=turn.state.tokens)
  return a.AdoptOrder(fragment, None)


def revert(turn: Turn) -> list[a.AdoptOrder]:
  """Put the anchors back in place; what was made since is lost (rule 5)."""
  state = turn.state
  for p, held in enumerate(turn.held):
    discard_steps(turn, p)
    capture = turn.held[p].capture
    if capture is not None:  # it may be in a merge, but is not given again
      capture = capture._replace(closed=True)
    turn.fragment(p, capture=capture)
    incoming = held.incoming
    if incoming is not None and incoming.staged and incoming.capture:
      _stage(turn, p, incoming)  # prepared to give back what is gone
  turn.set(reverted=state.revert, lapsed=True)
  turn.note('reverted')
  _say_reverted(turn, state.revert)
  return [a.AdoptOrder(p, None) for p in range(len(turn.held))]


def go_back(turn: Turn) -> None:
  """Begin at the anchors of a checkpoint, without the steps beyond them.

  The books of the incarnation that made them have them as lost.
  """
  state = turn.state
  orders = []
  for p, held in enumerate(turn.held):
    if held.anchor is not None:
      turn.fragment(p, step0=state.boundary, tokens0=state.tokens)
      orders.append(a.AdoptOrder(p, None))
  if orders:
    turn.act(a.StepPlan(step=state.boundary, adopt=tuple(orders), wait=True))


def _say_reverted(turn: Turn, seq: int) -> None:
  state = turn.state
  turn.send(m.Revert(state.island, state.incarnation, seq))


def _resolves(turn: Turn, capture: i.Capture, incoming: i.Incoming) -> bool:
  """Whether a version settles a capture.

  It does if it names it or a later one; otherwise if it was made in the same
  or a later round (lock step: slot). Rounds of one island say nothing of the
  captures of another, and with `pools` a later round may still merge it.
  """
  if incoming.named is not None and incoming.named >= capture.id:
    return True
  if turn.settings.mode == EACH or turn.settings.pools:
    return False
  if turn.settings.mode == LOCK_STEP and incoming.slot >= capture.slot >= 0:
    return True
  if capture.round is None or incoming.round is None:
    return False
  return incoming.round >= capture.round


def _move_timeline(
  turn: Turn, fragment: int, before: i.Held, capture: i.Capture
) -> None:
  """The syncer came back, and did not take this capture in.

  No round of before its restart will. Where it has taken back the value that
  Δ is relative to, Δ still is, under the new version; else nobody can use it,
  and its steps are given later or, if they were overwritten, are lost.
  """
  now = turn.held[fragment]
  assert now.anchor is not None
  if capture.base.incarnation >= now.anchor.incarnation:
    return
  same = capture.base == before.anchor and before.digest == now.digest
  if same and turn.settings.mode != FREE:
    turn.fragment(
      fragment, capture=capture._replace(base=now.anchor, round=None)
    )
  else:
    drop_capture(turn, fragment)


def _lose_rest(
  turn: Turn,
  fragment: int,
  incoming: i.Incoming | None,
  inside: i.Capture | None,
) -> None:
  """Overwriting drops the steps in local - anchor but those of the capture.

  An unresolved capture whose round may still merge it keeps its steps: they
  leave the counters with it and are settled when it is.
  """
  state = turn.state
  held = turn.held[fragment]
  steps = state.boundary - held.step0
  tokens = state.tokens - held.tokens0
  capture = held.capture
  if inside is not None:
    steps -= inside.c_steps
    tokens -= inside.c_tokens
  elif capture is not None and not capture.detached:
    if incoming is None or not _resolves(turn, capture, incoming):
      steps -= capture.c_steps
      tokens -= capture.c_tokens
      turn.fragment(fragment, capture=capture._replace(detached=True))
  assert steps >= 0 and tokens >= 0
  _count_lost(turn, fragment, steps, tokens)


def _count_lost(turn: Turn, fragment: int, steps: int, tokens: int) -> None:
  state = turn.state
  turn.set(
    lost=state.lost + tokens * turn.settings.sizes[fragment],
    lost_steps=state.lost_steps + steps,
  )


def drop_capture(turn: Turn, fragment: int, *, merged: bool = False) -> None:
  """A capture is settled: forget what was kept of it."""
  held = turn.held[fragment]
  capture = held.capture
  if capture is None:
    return
  if capture.detached and not merged:
    _count_lost(turn, fragment, capture.c_steps, capture.c_tokens)
  turn.release(capture.handle)
  turn.act(a.DropCapture(fragment=fragment, capture=capture.id))
  turn.fragment(fragment, capture=None)
