"""Contributions that travel outside of a round (rule 16).

No round waits for a slow island. Its contribution is requested early, and is
carried into the next round of its fragment, as is one that has missed its own.

An island keeps a capture until a version names it or a later pull replaces it.
The syncer therefore merges only the answer to its newest pull of a fragment.
"""

from collections.abc import Iterator, Mapping
import math

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import speeds

IN_FLIGHT_MAX = 2  # On a slow uplink: one travels while the next is captured.
ENOUGH = 1 / 8  # The share of a period's steps that is worth an upload.
# A slow uplink carries only fragments with this share of the most unmerged steps.
AMONG_OLDEST = 0.6


def of(turn: Turn, island: int) -> Mapping[int, s.Upload]:
  """Returns an island's uploads by fragment."""
  return turn.state.uploads.get(island, {})


def awaited(turn: Turn, island: int) -> list[s.Upload]:
  return [x for x in of(turn, island).values() if x.contribution is None]


def put(
  turn: Turn, island: int, fragment: int, upload: s.Upload | None
) -> None:
  own = {p: x for p, x in of(turn, island).items() if p != fragment}
  if upload is not None:
    own[fragment] = upload
  turn.set(uploads={**turn.state.uploads, island: own})


def cancel(turn: Turn, island: int, fragment: int | None = None) -> None:
  """Drops one upload of an island, or all. The island still has the steps."""
  for p, upload in of(turn, island).items():
    if fragment in (None, p):
      put(turn, island, p, None)
      if upload.contribution is not None:
        turn.release(upload.contribution.payload)


def cancel_awaited(turn: Turn, island: int) -> None:
  for p, upload in of(turn, island).items():
    if upload.contribution is None:
      cancel(turn, island, p)


def members(turn: Turn, fragment: int) -> list[int]:
  """Returns the islands that a new round asks and waits for."""
  ready = [
    x.id
    for x in turn.live()
    if answers_promptly(turn, x) and fragment not in of(turn, x.id)
  ]
  least_s = turn.limits.resend_floor_s
  stepping = [
    k for k in ready if not speeds.is_silent(turn, turn.islands[k], least_s)
  ]
  for chosen in (stepping, ready):
    if 0 < turn.settings.quorum <= len(chosen):
      return chosen
  return sorted({*ready, *(x.id for x in turn.pacers())})


def answers_promptly(turn: Turn, island: s.Island) -> bool:
  is_idle = island.report.closing and island.speed.limit == s.COMPUTE
  return (is_idle or island.speed.limit in ('', s.DATA)) and not awaited(
    turn, island.id
  )


# Asking.


def _is_slow(island: s.Island) -> bool:
  is_limited = island.speed.limit not in ('', s.DATA)
  return is_limited and columns.is_live(island) and bool(island.peer)


def request_due(turn: Turn) -> None:
  """Asks slow islands for what would arrive just in time for its round."""
  slow = turn.where(_is_slow)
  if not slow or not turn.state.pace.opened_at or turn.state.phase != s.OPEN:
    return
  gap_s = speeds.interval_s(turn)
  for island in slow if gap_s else ():
    for p in _upcoming(turn, island, gap_s):
      if _has_room(turn, island) and _is_worth_asking(turn, island, p):
        ticket = turn.new_round_id()
        _pull(turn, island, p, s.Upload(ticket, turn.now, turn.now))


def _upcoming(turn: Turn, island: s.Island, gap_s: float) -> Iterator[int]:
  """Yields the fragments whose rounds open when an answer would arrive."""
  state, count = turn.state, turn.settings.fragments
  step_s, upload_s = gap_s / turn.settings.stride, speeds.upload_s(island)
  lead_s = speeds.boundary_s(island) + (state.estimates.encode_s or 0.0)
  lead_s += upload_s
  next_s = max(0.0, max(state.pace.opened_at.values()) + gap_s - turn.now)
  first = max(0, math.ceil((0.75 * lead_s - step_s - next_s) / gap_s))
  last = math.floor((lead_s + step_s + upload_s / 2 - next_s) / gap_s)
  for ahead in range(first, min(last + 1, first + count)):
    yield (state.slots.next_slot + ahead) % count


def _has_room(turn: Turn, island: s.Island) -> bool:
  if island.speed.limit != s.UPLINK:
    return True
  ages = [turn.now - x.asked_at for x in awaited(turn, island.id)]
  ages += [turn.now - x.asked_at for _, x in turn.awaiting(island.id, s.ASKED)]
  return len(ages) < IN_FLIGHT_MAX and all(
    x >= speeds.upload_s(island) for x in ages
  )


def _unmerged_steps(turn: Turn, island: s.Island, fragment: int) -> int:
  """Returns the steps that a pull would bring, or 0 if none may be sent."""
  is_member = any(
    rnd.member(island.id)
    for rnd in turn.rounds.values()
    if rnd.fragment == fragment
  )
  if is_member or fragment in of(turn, island.id):
    return 0
  if not turn.holds_own_work(island, fragment):
    return 0
  own = turn.fragments[fragment].own_merge(island)
  since = own.step if own else island.admission.first_step
  return island.report.dispatched - since


def _is_worth_asking(turn: Turn, island: s.Island, fragment: int) -> bool:
  steps = _unmerged_steps(turn, island, fragment)
  least = (
    1.0
    if island.report.closing or island.report.state == m.IDLE
    else ENOUGH * turn.settings.period
  )
  if steps >= least and island.speed.limit == s.UPLINK:
    fragments = range(turn.settings.fragments)
    most = max(_unmerged_steps(turn, island, p) for p in fragments)
    least = AMONG_OLDEST * most
  return steps >= least


def _pull(turn: Turn, island: s.Island, p: int, upload: s.Upload) -> None:
  put(turn, island.id, p, upload)
  turn.send(island.peer, m.Pull(island.id, island.incarnation, upload.round, p))


def tick(turn: Turn) -> None:
  """Repeats the pulls whose answers seem to be lost."""
  for island in turn.live():
    for p, upload in of(turn, island.id).items():
      patience_s = max(turn.patience_s(island), 4 * speeds.upload_s(island))
      if not upload.contribution and turn.now - upload.moved_at >= patience_s:
        _pull(turn, island, p, upload._replace(moved_at=turn.now))


# Receiving.


def on_progress(turn: Turn, island: int, moving: m.RoundId) -> None:
  """Postpones the resends of an upload that moves, and of those behind it."""
  for rnd, _ in turn.awaiting(island, s.ASKED) if turn.settings.pools else ():
    if rnd.id >= moving:
      turn.member(rnd, island, moved_at=turn.now)
  for p, upload in of(turn, island).items():
    if upload.round >= moving and upload.contribution is None:
      put(turn, island, p, upload._replace(moved_at=turn.now))


def measure(
  turn: Turn, c: m.Contribution, asked_at: float, is_late: bool = False
) -> None:
  """Records the time of an upload.

  Its wait behind earlier ones counts only if it has missed its round.
  """
  island = turn.islands[c.island]
  began_at = asked_at + max(0.0, c.held_s)
  if not is_late:
    began_at = max(began_at, island.speed.uploaded_at)
  speeds.on_upload(turn, island, began_at)


def receive(turn: Turn, c: m.Contribution) -> bool:
  """Keeps a contribution for its fragment's next round, if it is awaited."""
  on_progress(turn, c.island, c.round)
  upload = of(turn, c.island).get(c.fragment)
  if upload is None or upload.round != c.round:
    return False
  if upload.contribution is None:
    put(turn, c.island, c.fragment, upload._replace(contribution=c))
    measure(turn, c, upload.asked_at, not turn.islands[c.island].speed.limit)
  else:
    turn.release(c.payload)  # It is a repeat.
  return True


def on_declined(turn: Turn, message: m.Declined) -> None:
  upload = of(turn, message.island).get(message.fragment)
  if upload and upload.round == message.round and not upload.contribution:
    cancel(turn, message.island, message.fragment)


def keep_late(turn: Turn, rnd: s.Round, member: s.Member) -> bool:
  """Goes on waiting for a member that has missed its round, if that is of use."""
  is_live = turn.islands[member.island].status == s.LIVE
  if not turn.settings.pools or rnd.drain or not is_live:
    return False
  if member.status == s.PENDING:
    return False
  upload = s.Upload(rnd.id, member.asked_at, turn.now, member.contribution)
  put(turn, member.island, rnd.fragment, upload)
  return True
