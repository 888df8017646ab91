"""Sends each island the newest version of each fragment (rules 6, 15 and 20).

A broadcast is *in flight* until the island reports that version or a later one. It
is *whole* if the island lacks the version before it, because it can then be no
single difference. The state is `Island.broadcasts`.

At most one version of a fragment is in flight to an island. It is sent again only
if it has not moved for a while, so a slow link never fills with outdated versions.
"""

from collections.abc import Iterable
import itertools
import operator

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import catch_up

# Whole fragments of this many parameters in all may always be in flight.
WINDOW_PARAMS_MIN = 1 << 22
WHOLE_COST = 8  # A whole fragment is at most this many times a contribution.
WINDOW_PERIODS = 0.25  # The time for which whole fragments may fill a link.
_version = operator.attrgetter('version')


def _skips(island: s.Island, fragment: int, version: m.Version) -> bool:
  """Returns whether an island lacks the parent of a version."""
  parent = version.incarnation, version.merges - 1
  return island.report.held(fragment) != parent


def is_whole(island: s.Island, fragment: int) -> bool:
  """Returns whether the version in flight skips the one before it.

  A quantized download then cannot be sent as a difference.
  """
  sent = island.broadcasts.sent.get(fragment)
  return sent is not None and _skips(island, fragment, sent[0])


def _downlink_is_full(turn: Turn, island: s.Island, fragment: int) -> bool:
  """Returns whether half a period of broadcasts is on a slow link already."""
  if island.speed.limit not in s.LINKS or island.status != s.LIVE:
    return False
  since = turn.state.merges - turn.settings.fragments / 2
  window = max(2, 1 + sum(x > since for x in island.broadcasts.adopted_at))
  return (
    fragment not in island.broadcasts.sent
    and len(island.broadcasts.sent) >= window
  )


def _must_wait(turn: Turn, island: s.Island, fragment: int) -> bool:
  """Returns whether enough whole fragments are on their way to an island.

  One that queues for longer than a period is outdated when it arrives and
  has to be sent whole again, so the island would never catch up.
  """
  settings = turn.settings
  if not turn.state.first_start.started:
    return False
  if policies.of(turn).has_fixed_schedule and island.status != s.ENTERING:
    return False  # On a fixed schedule it may not adopt them in any order.
  if not _skips(island, fragment, turn.fragments[fragment].version):
    return False
  if island.awaits_relayed_state:  # That has the lower priority on the link.
    return True
  if is_whole(island, fragment):  # A resend takes the same place.
    return False
  sizes = [
    settings.sizes[p] for p in island.broadcasts.sent if is_whole(island, p)
  ]
  if not sizes or sum(sizes) + settings.sizes[fragment] <= WINDOW_PARAMS_MIN:
    return False
  transfer_s = turn.state.estimates.transfer_s
  window_s = WINDOW_PERIODS * settings.period * turn.slowest_step_s()
  return transfer_s is None or (
    (len(sizes) + 1) * WHOLE_COST * transfer_s > window_s
  )


def is_catching_up(turn: Turn, island: s.Island) -> bool:
  """Returns whether rule 20 schedules the broadcasts to an island."""
  if not turn.has_history or policies.of(turn).has_fixed_schedule:
    return False
  if not island.report.versions:
    return True
  for piece, held in zip(turn.fragments, island.report.versions, strict=True):
    if held < piece.first or piece.version.merges - held.merges > 1:
      return True
  return False


def _may_send(turn: Turn, island: s.Island, fragment: int) -> bool:
  """Returns whether an island's link has room for a broadcast."""
  piece = turn.fragments[fragment]
  cost = catch_up.cost(piece, island, fragment)
  if not cost:
    return True
  if not is_catching_up(turn, island):
    return not (
      _must_wait(turn, island, fragment)
      or _downlink_is_full(turn, island, fragment)
    )
  if fragment in island.broadcasts.sent:  # A resend takes the same place.
    return True
  if not catch_up.is_urgent(piece, island, fragment):
    if any(
      p not in island.broadcasts.sent and catch_up.is_urgent(x, island, p)
      for p, x in enumerate(turn.fragments)
    ):
      return False
    if cost <= piece.ratio and turn.keeps_up(island):
      return True
    if island.awaits_relayed_state:
      return False
  # The link stays busy until the next arrival is reported, but no longer: a
  # version ages while it is queued.
  report_s = min(
    turn.limits.report_every_s, island.speed.step_time_s or s.NEVER
  )
  window_s = 2 * report_s + (turn.state.estimates.transfer_s or 0.0)
  queued = sum(catch_up.in_flight(island).values())
  return queued <= island.broadcasts.downlink.rate * window_s


def stride_of(turn: Turn, island: s.Island) -> int:
  """Inner steps in which an island takes as long as the fastest takes for n.

  Reference: Asynchronous Local-SGD (arXiv 2401.09135), dynamic local updates.
  """
  stride = turn.settings.stride
  times = [x.speed.step_time_s for x in turn.live() if x.speed.step_time_s > 0]
  if island.speed.step_time_s <= 0 or not times:
    return stride
  equal = int(stride * min(times) / island.speed.step_time_s)
  return min(stride, max(equal, turn.settings.dylu_min))


def broadcast(turn: Turn, island: s.Island, fragment: int) -> None:
  """Send the newest version of a fragment, unless one is on its way."""
  piece = turn.fragments[fragment]
  in_flight = island.broadcasts.sent.get(fragment)
  if in_flight is not None:
    # One at a time: a newer one follows the report that it has arrived.
    handling_s = turn.handling_s(turn.settings.sizes[fragment])
    if turn.now - in_flight[1] < turn.patience_s(island) + handling_s:
      return
  if not _may_send(turn, island, fragment):
    return
  if not island.peer or turn.state.phase == s.SEEDING:
    return  # Θ(0) is not durable before it is open
  if turn.state.ending.returned:
    return  # what was exported is on disk, and not in this syncer
  own = piece.own_merge(island)
  state = turn.state
  turn.send(
    island.peer,
    m.Broadcast(
      island=island.id,
      incarnation=island.incarnation,
      syncer_incarnation=state.incarnation,
      fragment=fragment,
      version=piece.version,
      round=piece.round,
      slot=policies.of(turn).merged_slot(piece, island),
      digest=piece.digest,
      named=own.capture if own else None,
      base=catch_up.base(piece, island, fragment),
      stride=stride_of(turn, island) if turn.settings.dylu_min else 0,
      global_step=state.global_step,
      payload=piece.handle,
      tokens=piece.budget_tokens(turn.settings),
    ),
  )
  sent = {p: x for p, x in island.broadcasts.sent.items() if p != fragment}
  turn.update_island(
    island.id,
    'broadcasts',
    sent={**sent, fragment: (piece.version, turn.now)},
    repeats=island.broadcasts.repeats + (in_flight is not None),
  )
  size = turn.settings.sizes[fragment] * catch_up.cost(piece, island, fragment)
  downlink = catch_up.after_sending(island, fragment, size, turn.now)
  turn.update_island(island.id, 'broadcasts', downlink=downlink)


def offer_newest(turn: Turn, index: int) -> None:
  """Send every fragment that the island reports too old a version of."""
  versions = turn.islands[index].report.versions
  if not versions:
    for fragment in range(len(turn.fragments)):
      broadcast(turn, turn.islands[index], fragment)
    return
  # Nothing newer than the newest is wanted.
  newest = map(_version, turn.fragments)
  older = map(operator.lt, versions, newest)
  fragments = list(itertools.compress(itertools.count(), older))
  # Not all of them may be sent at once.
  fragments.sort(key=versions.__getitem__)
  island = turn.islands[index]
  has_choice = len(fragments) > 1 and is_catching_up(turn, island)
  # A link that cannot keep up would never get to the expensive fragments.
  if has_choice and turn.keeps_up(island):
    fragments.sort(key=lambda p: catch_up.cost(turn.fragments[p], island, p))
  for fragment in fragments:
    island = turn.islands[index]
    if versions[fragment] < policies.of(turn).wanted(turn, island, fragment):
      broadcast(turn, island, fragment)


def on_report(turn: Turn, before: s.Island, report: m.Report) -> None:
  """Ends the broadcasts that an island reports. `before` predates that report."""
  queue = before.broadcasts.sent
  sent = {
    p: x
    for p, x in queue.items()
    if not report.versions or report.versions[p] < x[0]
  }
  if adopted := len(queue) - len(sent):
    turn.update_island(before.id, 'broadcasts', sent=sent, repeats=0)
  if adopted and turn.settings.pools:
    # The broadcasts behind an adopted one have been waiting, and are not lost.
    waited = itertools.dropwhile(sent.__contains__, queue)
    postpone_resends(turn, before.id, [p for p in waited if p in sent])
    times = (*before.broadcasts.adopted_at, *[turn.state.merges] * adopted)
    turn.update_island(
      before.id, 'broadcasts', adopted_at=times[-len(turn.fragments) :]
    )
  _follow_downloads(turn, before, report)


def _follow_downloads(turn: Turn, before: s.Island, report: m.Report) -> None:
  """Takes note of the broadcasts that have arrived or were rejected."""
  if (
    not before.broadcasts.sent and report.rejected == before.broadcasts.rejected
  ):
    return
  island = turn.islands[before.id]
  sent = {
    p: (version, turn.now if p in report.arrived else sent_at)
    for p, (version, sent_at) in island.broadcasts.sent.items()
    if p in before.broadcasts.rejected or p not in report.rejected
  }
  island = turn.update_island(
    island.id,
    'broadcasts',
    sent=sent,
    rejected=report.rejected,
    makes_start=island.broadcasts.makes_start and not report.rejected,
  )
  horizon = catch_up.steady_size(turn.fragments, turn.settings.sizes)
  downlink = catch_up.after_report(before, island, report, horizon)
  turn.update_island(island.id, 'broadcasts', downlink=downlink)


def postpone_resends(turn: Turn, index: int, fragments: Iterable[int]) -> None:
  """Notes that these broadcasts are moving, or wait behind one that is."""
  sent = turn.islands[index].broadcasts.sent
  renewed = {p: (sent[p][0], turn.now) for p in fragments}
  turn.update_island(index, 'broadcasts', sent={**sent, **renewed})


def forget(turn: Turn, index: int) -> None:
  """Gives up the broadcasts in flight, so that they can be sent again at once."""
  turn.update_island(index, 'broadcasts', sent={})


def on_disconnected(turn: Turn, island: s.Island) -> None:
  turn.update_island(
    island.id, 'broadcasts', sent={}, repeats=island.broadcasts.repeats + 1
  )


def on_payload_arrived(turn: Turn, index: int) -> None:
  """Notes that an island's link works, although no broadcast has shown it."""
  turn.update_island(index, 'broadcasts', repeats=0)
