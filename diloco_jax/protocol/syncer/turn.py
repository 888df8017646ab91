"""The working copy in which the syncer handles one event.

`syncer.react` opens a Turn on a state, the rules below it change the Turn,
and `close` freezes it. The state that went in is never changed.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.immutable import replaced
from diloco_jax.protocol.settings import CATCH_UP
from diloco_jax.protocol.settings import EACH
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.syncer import catch_up
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import state as s

# A slow host copies, digests and decodes this many parameters per second.
HANDLED_PER_S = 2e7
# Whole fragments of this many parameters in all may always be in flight.
WINDOW_PARAMS_MIN = 1 << 22
WHOLE_COST = 8  # A whole fragment is at most this many times a contribution.
WINDOW_PERIODS = 0.25  # The time for which whole fragments may fill a link.


def _held(island: s.Island, fragment: int) -> m.Version | None:
  """The version that an island has reported; None: none yet."""
  held = island.versions[fragment] if island.versions else m.NO_VERSION
  return None if held == m.NO_VERSION else held


def _skips(island: s.Island, fragment: int, version: m.Version) -> bool:
  """Returns whether an island lacks the parent of a version."""
  return _held(island, fragment) != (version.incarnation, version.merges - 1)


class Turn:
  """A SyncerState in the making, and the actions so far.

  `fragments`, `islands` and `rounds` are those of the old state until the
  first change, which copies them: what has not changed stays the same object.
  """

  def __init__(self, state: s.SyncerState, now: float):
    self.before = state
    # As changed so far, but for `fragments`, `islands` and `rounds`.
    self.state = state
    self.settings = state.settings
    self.limits = state.settings.limits
    # A clock that steps backwards must not lengthen a lease.
    self.now = now if now > state.now else state.now
    self.fragments: Sequence[s.Fragment] = state.fragments
    self.islands: Mapping[int, s.Island] = state.islands  # by id
    self.rounds: Mapping[m.RoundId, s.Round] = state.rounds
    self._own_islands: dict[int, s.Island] | None = None
    self._own_rounds: dict[m.RoundId, s.Round] | None = None
    self._live: list[s.Island] | None = None  # until an island changes
    self.actions: list[a.Action] = []

  def set(self, **fields: Any) -> None:
    self.state = replaced(self.state, fields)

  def close(self) -> tuple[s.SyncerState, tuple[a.Action, ...]]:
    fields = {
      'now': self.now,
      'fragments': self.fragments,
      'islands': self.islands,
      'rounds': self.rounds,
    }
    return replaced(self.state, fields), tuple(self.actions)

  # Small verbs.

  def act(self, action: a.Action) -> None:
    self.actions.append(action)

  def note(self, kind: str, **fields: Any) -> None:
    self.actions.append(a.Note(kind=kind, fields=tuple(fields.items())))

  def send(self, peer: str, message: m.Message, priority: int = 0) -> None:
    if peer:
      self.actions.append(a.Send(peer, message, priority))

  def release(self, handle: int) -> None:
    if handle:
      self.actions.append(a.Release(handle))

  def fragment(self, fragment: int, **fields: Any) -> None:
    changed = list(self.fragments)
    changed[fragment] = replaced(changed[fragment], fields)
    self.fragments = tuple(changed)

  def island(self, island: int, **fields: Any) -> s.Island:
    changed = replaced(self.islands[island], fields)
    self.put_island(changed)
    return changed

  def put_island(self, island: s.Island) -> None:
    """A new island, or a new state of one."""
    islands = self._own_islands
    if islands is None:
      islands = self.islands = self._own_islands = dict(self.islands)
    is_new = island.id not in islands
    islands[island.id] = island
    if is_new:
      self.islands = self._own_islands = dict(sorted(islands.items()))
    self._live = None

  def round(self, round_id: m.RoundId, **fields: Any) -> s.Round:
    changed = replaced(self.rounds[round_id], fields)
    self._rounds_to_change()[round_id] = changed
    return changed

  def open_round(self, rnd: s.Round) -> None:
    self._rounds_to_change()[rnd.id] = rnd

  def end_round(self, round_id: m.RoundId) -> None:
    del self._rounds_to_change()[round_id]

  def _rounds_to_change(self) -> dict[m.RoundId, s.Round]:
    if self._own_rounds is None:
      self.rounds = self._own_rounds = dict(self.rounds)
    return self._own_rounds

  def member(self, rnd: s.Round, island: int, **fields: Any) -> s.Round:
    members = [
      replaced(x, fields) if x.island == island else x for x in rnd.members
    ]
    return self.round(rnd.id, members=tuple(members))

  # Small questions.

  def with_status(self, *statuses: str) -> Iterator[s.Island]:
    """Islands (not evaluators) in a standing, by id."""
    for key, island in self.islands.items():
      if key >= 0 and island.status in statuses:
        yield island

  def live(self) -> list[s.Island]:
    if self._live is None:
      self._live = [
        x for x in self.islands.values() if x.status == s.LIVE and x.id >= 0
      ]
    return self._live

  def pacers(self) -> list[s.Island]:
    """Returns the live islands that set the pace of the rounds."""
    return [x for x in self.live() if not x.limit] or self.live()

  def holds_own_work(self, island: s.Island, fragment: int) -> bool:
    """Returns whether an island reports its last merge of a fragment."""
    own = self.fragments[fragment].included.get(island.id)
    held = island.versions[fragment] if island.versions else None
    # After a restart of the syncer: a base of its own timeline first.
    if held is not None and held.incarnation < self.state.incarnation:
      return False
    if own is None or own.incarnation != island.incarnation:
      return True
    return held is not None and held >= own.version

  def is_behind(self, island: s.Island) -> bool:
    """Returns whether an island receives versions slower than they are made."""
    pairs = zip(self.fragments, island.versions, strict=False)
    missed = [x.version.merges - held.merges for x, held in pairs]
    if island.limit == s.DOWNLINK and 2 * sum(missed) > len(missed) + 1:
      return True
    return max(missed, default=0) > 1

  def _downlink_is_full(self, island: s.Island, fragment: int) -> bool:
    """Returns whether half a period of broadcasts is on a slow link already."""
    if island.limit not in s.LINKS or island.status != s.LIVE:
      return False
    since = self.state.merges - self.settings.fragments / 2
    window = max(2, 1 + sum(x > since for x in island.adopted_at))
    return fragment not in island.sent and len(island.sent) >= window

  def patience_s(self, island: s.Island) -> float:
    """Like `resend_after`, for payloads whose repeats would fill a slow link."""
    is_patient = self.settings.pools and island.status == s.LIVE
    least_s = self.limits.quorum_timeout_floor_s if is_patient else 0.0
    return max(least_s, self.resend_after(island))

  def slowest_step_s(self) -> float:
    times = [
      max(x.step_time_s, x.interval_s)
      for x in self.pacers()
      if x.step_time_s > 0
    ]
    return schedule.slowest_step_s(times, self.limits.winsor_factor)

  def resend_after(self, island: s.Island) -> float:
    """How long an unanswered pull or broadcast waits before its repeat."""
    transfer = self.state.estimates.transfer_s or 0.0
    return max(
      self.limits.resend_floor_s,
      self.limits.resend_steps * island.step_time_s,
      4 * transfer,
    )

  def handling_s(self, parameters: int) -> float:
    """Returns the time allowed for preparing or checking a payload."""
    return parameters / HANDLED_PER_S if self.settings.adaptive_timeouts else 0

  def is_whole(self, island: s.Island, fragment: int) -> bool:
    """Returns whether the version in flight skips the one before it.

    A quantized download then cannot be sent as a difference.
    """
    sent = island.sent.get(fragment)
    return sent is not None and _skips(island, fragment, sent[0])

  def _must_wait(self, island: s.Island, fragment: int) -> bool:
    """Returns whether enough whole fragments are on their way to an island.

    One that queues for longer than a period is outdated when it arrives and
    has to be sent whole again, so the island would never catch up.
    """
    settings = self.settings
    if not settings.adaptive_timeouts or not self.state.started:
      return False
    if settings.mode != FREE and island.status != s.ENTERING:
      return False  # On a fixed schedule it may not adopt them in any order.
    if not _skips(island, fragment, self.fragments[fragment].version):
      return False
    if island.awaits_relayed_state:  # That has the lower priority on the link.
      return True
    if self.is_whole(island, fragment):  # A resend takes the same place.
      return False
    sizes = [settings.sizes[p] for p in island.sent if self.is_whole(island, p)]
    if not sizes or sum(sizes) + settings.sizes[fragment] <= WINDOW_PARAMS_MIN:
      return False
    transfer_s = self.state.estimates.transfer_s
    window_s = WINDOW_PERIODS * settings.period * self.slowest_step_s()
    return transfer_s is None or (
      (len(sizes) + 1) * WHOLE_COST * transfer_s > window_s
    )

  def period_s(self) -> float:
    return self.settings.period * self.slowest_step_s()

  @property
  def has_history(self) -> bool:
    """Whether missed versions travel as differences, and so differ in cost."""
    return any(x.ratio < 1 for x in self.fragments)

  def is_catching_up(self, island: s.Island) -> bool:
    """Returns whether rule 20 schedules the broadcasts to an island."""
    settings = self.settings
    if not (
      settings.mode == FREE and settings.adaptive_timeouts and self.has_history
    ):
      return False
    return not island.versions or any(
      held < x.first or x.version.merges - held.merges > 1
      for x, held in zip(self.fragments, island.versions, strict=True)
    )

  def keeps_up(self, island: s.Island) -> bool:
    """Returns whether an island's link carries the steady broadcasts."""
    steady = catch_up.steady_size(self.fragments, self.settings.sizes)
    carried = island.downlink.rate * self.period_s()
    return carried >= catch_up.HEADROOM_MIN * steady

  def _may_send(self, island: s.Island, fragment: int) -> bool:
    """Returns whether an island's link has room for a broadcast."""
    piece = self.fragments[fragment]
    cost = catch_up.cost(piece, island, fragment)
    if self.settings.revision >= CATCH_UP and not cost:
      return True
    if not self.is_catching_up(island):
      return not (
        self._must_wait(island, fragment)
        or self._downlink_is_full(island, fragment)
      )
    if fragment in island.sent:  # A resend takes the same place.
      return True
    if not catch_up.is_urgent(piece, island, fragment):
      if any(
        p not in island.sent and catch_up.is_urgent(x, island, p)
        for p, x in enumerate(self.fragments)
      ):
        return False
      if cost <= piece.ratio and self.keeps_up(island):
        return True
      if island.awaits_relayed_state:
        return False
    # The link stays busy until the next arrival is reported, but no longer: a
    # version ages while it is queued.
    report_s = min(self.limits.report_every_s, island.step_time_s or s.NEVER)
    window_s = 2 * report_s + (self.state.estimates.transfer_s or 0.0)
    queued = sum(catch_up.in_flight(island).values())
    return queued <= island.downlink.rate * window_s

  def wanted(self, island: s.Island, fragment: int) -> m.Version:
    """The version that the island should hold.

    The newest; with rounds of one island only, what its own last merge made,
    unless what it gives relative to that would be refused as too old.
    """
    piece = self.fragments[fragment]
    if (
      self.settings.mode != EACH
      or island.is_evaluator
      or island.status in (s.ENTERING, s.READY)
    ):
      return piece.version
    own = piece.included.get(island.id)
    # A version of before a restart of the syncer is no base any more.
    oldest = m.Version(self.state.incarnation, 0)
    wanted = oldest
    if own is not None and own.incarnation == island.incarnation:
      wanted = max(own.version, oldest)
    held = island.versions[fragment] if island.versions else wanted
    if self.is_stale(island.id, fragment, max(wanted, held)):
      return piece.version
    return wanted

  def is_stale(self, index: int, fragment: int, base: m.Version) -> bool:
    """Whether work relative to a version is too old to be merged."""
    limit = self.settings.staleness_max
    if limit < 0:
      return False
    piece = self.fragments[fragment]
    # Versions for which the island had no step to give do not make it stale.
    declined = piece.declined.get(index, ())
    behind: float = piece.version.merges - base.merges
    behind -= sum(count > base.merges for count in declined)
    if self.settings.mode == EACH:
      behind /= max(1, len(self.live()))
    return behind > limit

  def stride_of(self, island: s.Island) -> int:
    """Inner steps in which an island takes as long as the fastest takes for n.

    Reference: Asynchronous Local-SGD (arXiv 2401.09135), dynamic local updates.
    """
    stride = self.settings.stride
    times = [x.step_time_s for x in self.live() if x.step_time_s > 0]
    if island.step_time_s <= 0 or not times:
      return stride
    equal = int(stride * min(times) / island.step_time_s)
    return min(stride, max(equal, self.settings.dylu_min))

  def broadcast(self, island: s.Island, fragment: int) -> None:
    """Send the newest version of a fragment, unless one is on its way."""
    piece = self.fragments[fragment]
    in_flight = island.sent.get(fragment)
    if in_flight is not None:
      # One at a time: a newer one follows the report that it has arrived.
      handling_s = self.handling_s(self.settings.sizes[fragment])
      if self.now - in_flight[1] < self.patience_s(island) + handling_s:
        return
    if not self._may_send(island, fragment):
      return
    if not island.peer or self.state.phase == s.SEEDING:
      return  # Θ(0) is not durable before it is open
    if self.state.returned:
      return  # what was exported is on disk, and not in this syncer
    own = piece.included.get(island.id)
    named = (
      own.capture
      if own is not None and own.incarnation == island.incarnation
      else None
    )
    state = self.state
    slot = piece.slot
    if self.settings.mode == EACH and not island.is_evaluator:
      slot = own.slot if named is not None and own is not None else -1
    self.send(
      island.peer,
      m.Broadcast(
        island=island.id,
        incarnation=island.incarnation,
        syncer_incarnation=state.incarnation,
        fragment=fragment,
        version=piece.version,
        round=piece.round,
        slot=slot,
        digest=piece.digest,
        named=named,
        base=catch_up.base(piece, island, fragment),
        stride=self.stride_of(island) if self.settings.dylu_min else 0,
        global_step=state.global_step,
        payload=piece.handle,
      ),
    )
    sent = {p: x for p, x in island.sent.items() if p != fragment}
    self.island(
      island.id,
      sent={**sent, fragment: (piece.version, self.now)},
      repeats=island.repeats + (in_flight is not None),
    )
    if self.settings.revision >= CATCH_UP:
      size = self.settings.sizes[fragment] * catch_up.cost(
        piece, island, fragment
      )
      downlink = catch_up.after_sending(island, fragment, size, self.now)
      self.island(island.id, downlink=downlink)

  def refuse(self, reason: str) -> None:
    """Count a refusal."""
    refusals = dict(self.state.refusals)
    refusals[reason] = refusals.get(reason, 0) + 1
    self.set(refusals=refusals)
