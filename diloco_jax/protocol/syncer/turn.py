"""The working copy in which the syncer handles one event.

`syncer.react` opens a Turn on a state, the rules below it change the Turn,
and `close` freezes it. The state that went in is never changed.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.immutable import replaced
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.unequal import catch_up

# A slow host copies, digests and decodes this many parameters per second.
HANDLED_PER_S = 2e7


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
    self._own_islands: columns.Islands | None = None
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

  def update(self, record: str, /, **fields: object) -> None:
    """Changes a record of the run. Only the rule that owns it may call this."""
    changed = replaced(getattr(self.state, record), fields)
    self.state = replaced(self.state, {record: changed})

  def update_island(
    self, index: int, record: str, /, **fields: object
  ) -> s.Island:
    """Changes a record of an island. Only the rule that owns it may call this."""
    island = self.islands[index]
    changed = replaced(
      island, {record: replaced(getattr(island, record), fields)}
    )
    self.put_island(changed)
    return changed

  def enter(self, phase: str) -> None:
    self.set(phase=phase)

  def new_round_id(self) -> m.RoundId:
    number = self.state.counts.next_round
    self.update('counts', next_round=number + 1)
    return m.RoundId(self.state.incarnation, number)

  def refuse(self, reason: str) -> None:
    """Counts a rejected message."""
    counts = self.state.counts.refusals
    self.update(
      'counts', refusals={**counts, reason: counts.get(reason, 0) + 1}
    )

  def put_island(self, island: s.Island) -> None:
    """A new island, or a new state of one."""
    if self._own_islands is None:
      self.islands = self._own_islands = columns.Islands(self.islands)
    self._own_islands.put(island)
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
    members = list(rnd.members)
    if (place := rnd.place_of(island)) is not None:
      members[place] = replaced(members[place], fields)
    return self.round(rnd.id, members=tuple(members))

  # Small questions.

  def with_status(self, *statuses: str) -> Iterator[s.Island]:
    """Islands (not evaluators) in a standing, by id."""
    for key, island in self.islands.items():
      if key >= 0 and island.status in statuses:
        yield island

  def column[V: Hashable](
    self, of: Callable[..., V | None], *given: object
  ) -> columns.Column[V]:
    """Returns `of(island, *given)` for all islands, without a scan."""
    return columns.column(self.islands, of, given)

  def where(self, test: Callable[..., bool], *given: object) -> list[s.Island]:
    """Returns the islands that pass a test, by id and without a scan."""
    found = columns.column(self.islands, test, given).groups.get(True)
    return [self.islands[k] for k in sorted(found)] if found else []

  def live_count(self) -> int:
    return columns.column(self.islands, columns.is_live, ()).total

  def live(self) -> list[s.Island]:
    if self._live is None:
      self._live = [
        x for x in self.islands.values() if x.status == s.LIVE and x.id >= 0
      ]
    return self._live

  def pacers(self) -> list[s.Island]:
    """Returns the live islands that set the pace of the rounds."""
    return [x for x in self.live() if not x.speed.limit] or self.live()

  def awaiting(self, index: int, status: str) -> list[tuple[s.Round, s.Member]]:
    """Returns the collecting rounds in which an island has this status."""
    return [
      (rnd, member)
      for rnd in self.rounds.values()
      if rnd.phase == s.COLLECTING
      and (member := rnd.member(index))
      and member.status == status
    ]

  def holds_own_work(self, island: s.Island, fragment: int) -> bool:
    """Returns whether an island reports its last merge of a fragment."""
    own = self.fragments[fragment].own_merge(island)
    held = island.report.versions[fragment] if island.report.versions else None
    # After a restart of the syncer: a base of its own timeline first.
    if held is not None and held.incarnation < self.state.incarnation:
      return False
    return own is None or (held is not None and held >= own.version)

  def is_behind(self, island: s.Island) -> bool:
    """Returns whether an island receives versions slower than they are made."""
    pairs = zip(self.fragments, island.report.versions, strict=False)
    missed = [x.version.merges - held.merges for x, held in pairs]
    if island.speed.limit == s.DOWNLINK and 2 * sum(missed) > len(missed) + 1:
      return True
    return max(missed, default=0) > 1

  def patience_s(self, island: s.Island) -> float:
    """Like `resend_after`, for payloads whose repeats would fill a slow link."""
    is_patient = self.settings.pools and island.status == s.LIVE
    least_s = self.limits.quorum_timeout_floor_s if is_patient else 0.0
    return max(least_s, self.resend_after(island))

  def slowest_step_s(self) -> float:
    times = [
      max(x.speed.step_time_s, x.speed.interval_s)
      for x in self.pacers()
      if x.speed.step_time_s > 0
    ]
    return schedule.slowest_step_s(times, self.limits.winsor_factor)

  def resend_after(self, island: s.Island) -> float:
    """How long an unanswered pull or broadcast waits before its repeat."""
    transfer = self.state.estimates.transfer_s or 0.0
    return max(
      self.limits.resend_floor_s,
      self.limits.resend_steps * island.speed.step_time_s,
      4 * transfer,
    )

  def handling_s(self, parameters: int) -> float:
    """Returns the time allowed for preparing or checking a payload."""
    return parameters / HANDLED_PER_S

  def period_s(self) -> float:
    return self.settings.period * self.slowest_step_s()

  @property
  def has_history(self) -> bool:
    """Whether missed versions travel as differences, and so differ in cost."""
    return any(x.ratio < 1 for x in self.fragments)

  def keeps_up(self, island: s.Island) -> bool:
    """Returns whether an island's link carries the steady broadcasts."""
    steady = catch_up.steady_size(self.fragments, self.settings.sizes)
    carried = island.broadcasts.downlink.rate * self.period_s()
    return carried >= catch_up.HEADROOM_MIN * steady
