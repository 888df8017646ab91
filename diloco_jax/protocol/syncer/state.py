"""The state of the syncer, as immutable records.

`SyncerState` holds an `Island` for each island, a `Fragment` for each fragment, and
a `Round` for each merge in progress. Every field of the first three is written by
one rule only, and most are records that `records/` defines and explains.
"""

import bisect
from collections.abc import Mapping
import operator

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import branch_point
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.settings import STOP_STEPS
from diloco_jax.protocol.settings import TERMINATED
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer.records import NEVER as NEVER
from diloco_jax.protocol.syncer.records.accounting import RunTotals
from diloco_jax.protocol.syncer.records.accounting import Totals
from diloco_jax.protocol.syncer.records.admission import Admission
from diloco_jax.protocol.syncer.records.admission import Roster
from diloco_jax.protocol.syncer.records.broadcasts import Broadcasts
from diloco_jax.protocol.syncer.records.broadcasts import Downlink as Downlink
from diloco_jax.protocol.syncer.records.budget import Steps
from diloco_jax.protocol.syncer.records.drain import Drain
from diloco_jax.protocol.syncer.records.epochs import Epochs
from diloco_jax.protocol.syncer.records.guard import Evidence
from diloco_jax.protocol.syncer.records.guard import Health
from diloco_jax.protocol.syncer.records.guard import Losses as Losses
from diloco_jax.protocol.syncer.records.guard import Peak as Peak
from diloco_jax.protocol.syncer.records.guard import Trust
from diloco_jax.protocol.syncer.records.membership import FirstStart
from diloco_jax.protocol.syncer.records.membership import Membership
from diloco_jax.protocol.syncer.records.pacing import Estimates as Estimates
from diloco_jax.protocol.syncer.records.pacing import IslandPace
from diloco_jax.protocol.syncer.records.pacing import RunPace
from diloco_jax.protocol.syncer.records.reports import Reported
from diloco_jax.protocol.syncer.records.shutdown import Ending
from diloco_jax.protocol.syncer.records.slot_order import Slots
from diloco_jax.protocol.syncer.records.snapshots import Snapshots
from diloco_jax.protocol.syncer.records.speeds import Speed
from diloco_jax.protocol.syncer.records.state_transfer import StateTransfer
from diloco_jax.protocol.syncer.records.turn import Counts
from diloco_jax.protocol.syncer.tape_reader import Exported
from diloco_jax.protocol.syncer.tape_reader import Inclusion
from diloco_jax.protocol.syncer.tape_reader import Memory
from diloco_jax.protocol.syncer.tape_reader import resized

# Phases of a run.
RECOVERING = 'recovering'  # after a restart: who holds what?
SEEDING = 'seeding'  # Θ(0) is not there yet
OPEN = 'open'
DRAINING = 'draining'  # The final rounds; see `drain`.
EXPORTING = 'exporting'
FINISHED = 'finished'

# Standing of an island.
ENTERING = 'entering'  # welcomed; does not hold every fragment yet
READY = 'ready'  # It holds every fragment, and waits for its start.
LIVE = 'live'  # joined, and its lease is valid
LAPSED = 'lapsed'
LEFT = 'left'
QUARANTINED = 'quarantined'

# Standing of a member in a round.
PENDING = 'pending'  # not asked yet: it holds too old a version, or no peer
ASKED = 'asked'
INSPECTING = 'inspecting'
CONTRIBUTED = 'contributed'
DECLINED = 'declined'
REFUSED = 'refused'
GONE = 'gone'
LATE = 'late'  # undecided when the round closed
UNDECIDED = (PENDING, ASKED, INSPECTING)

# Phases of a round.
COLLECTING = 'collecting'
QUEUED = 'queued'  # closed; another merge of this fragment runs
MERGING = 'merging'
TAPING = 'taping'  # merged; its tape line is not durable yet

# Why a round closed.
ALL_IN = 'all_in'
GRACE_OVER = 'grace_over'
QUORUM_TIMEOUT = 'quorum_timeout'
EMPTY = 'empty'


# What keeps an island from the run's pace.
COMPUTE, UPLINK, DOWNLINK = 'compute', 'uplink', 'downlink'
LINKS = (UPLINK, DOWNLINK)
DATA = 'data'  # It idles between steps, so that its data lasts for the run.


class Fragment(Record):
  """What the syncer knows of one fragment."""

  version: m.Version
  digest: str
  handle: int  # the encoded newest value
  round: m.RoundId | None = None
  slot: int = -1
  included: Mapping[int, Inclusion] = {}
  steps: int = 0  # Inner steps of all islands that are merged into it.
  tokens: int = 0  # The tokens of those steps.
  # Of recent contributions: norm, and inner steps in it.
  norms: tuple[tuple[float, int], ...] = ()
  # For each island, the numbers of recent merges to which it had no step to give.
  declined: Mapping[int, tuple[int, ...]] = {}
  peaks: Mapping[int, Peak] = {}  # By island.
  recent: Mapping[int, Peak] = {}  # Moving averages, by island.
  # This syncer's first version, and the earlier ones with the same digest.
  first: m.Version = m.NO_VERSION
  same_as_first: frozenset[m.Version] = frozenset()
  ratio: float = 1.0  # See `actions.Merged`.
  # The update that all islands have repeated; see `guard.consensus`.
  confirmed: Peak = Peak()
  is_stalled: bool = False  # Whether it was named, and has accepted none since.

  def budget_tokens(self, settings: Settings) -> int:
    """Returns its tokens with a parent run's, or 0 if no budget needs them."""
    has_budget = settings.token_budget > 0
    return settings.first_tokens + self.tokens if has_budget else 0

  def own_merge(self, island: 'Island') -> Inclusion | None:
    """Returns the last merge that included this incarnation of an island."""
    own = self.included.get(island.id)
    return own if own and own.incarnation == island.incarnation else None


class Island(Record):
  """What the syncer knows of one incarnation of an island or an evaluator.

  Each record belongs to the rule that its module is named for. The other fields
  name their rule here.

  Attributes:
    id: The island's index. Evaluators have negative ones.
    incarnation: A number that grows with each restart of the island.
    nonce: Identifies its process, so that a repeated `Hello` is recognized.
    peer: Its connection, or '' while it has none (`presence`).
    status: One of ENTERING to QUARANTINED (`presence`).
    since: When it got that status (`presence`).
    lease_until: When it lapses, unless it shows progress (`presence`).
    lost_at: When its last connection closed (`presence`).
    entry: Where its optimizer state comes from (`state_transfer`).
    offered_at: When an offer of samples was last sent to it, or NEVER while the
      event log lacks that offer (`samples`).
    participating: Whether it contributed to its last round (`rounds`).
    paced_step: Its step when it was last told the run's progress (`progress`).
    opened_slot: Its newest own slot that has had a round (`policies.each`).
  """

  id: int
  incarnation: int
  nonce: str
  peer: str
  status: str
  entry: str
  since: float
  lease_until: float
  lost_at: float = NEVER
  offered_at: float = -NEVER
  participating: bool = False
  paced_step: int = 0
  opened_slot: int = -1
  admission: Admission = Admission()
  membership: Membership = Membership()
  report: Reported = Reported()
  totals: Totals = Totals()
  speed: Speed = Speed()
  pace: IslandPace = IslandPace()
  broadcasts: Broadcasts = Broadcasts()
  transfer: StateTransfer = StateTransfer()
  trust: Trust = Trust()
  health: Health = Health()
  evidence: Evidence = Evidence()

  @property
  def is_evaluator(self) -> bool:
    return self.id < 0

  @property
  def awaits_relayed_state(self) -> bool:
    waits = self.entry == m.PEER_STATE and not self.report.has_inner_state
    return self.transfer.is_relayed and self.status == ENTERING and waits


class Member(Record):
  """One island's part in one round.

  Attributes:
    island: Its index.
    incarnation: Its incarnation when it became a member.
    status: One of PENDING to LATE.
    asked_at: When it was last sent a `Pull`.
    contribution: Its answer, while that is inspected and once it is accepted.
    why: Why it is left out of the merge.
    carried: Whether it was added for an `Upload`. It then counts for no quorum.
    norm: The norm of its contribution.
    trust: The guard's factor of its weight.
    moved_at: When its answer, or one ahead of it, last moved on the link.
    boost: Another factor of its weight, from `weights.by_site`.
  """

  island: int
  incarnation: int
  status: str = PENDING
  asked_at: float = 0.0
  contribution: m.Contribution | None = None
  why: str = ''
  carried: bool = False
  norm: float = 0.0
  trust: float = 1.0
  moved_at: float = -NEVER
  boost: float = 1.0


class Upload(Record):
  """A contribution that no round waits for."""

  round: m.RoundId  # Of its pull. An early pull has a number without a round.
  asked_at: float
  moved_at: float  # When it was last requested, or it or an earlier one moved.
  contribution: m.Contribution | None = None


class Round(Record):
  """One attempt to merge one fragment."""

  id: m.RoundId
  fragment: int
  slot: int
  opened_at: float
  timeout_at: float
  quorum: int  # It only falls, as members drop out.
  members: tuple[Member, ...]  # by island id
  owner: int = -1  # `each`: the island whose round it is
  drain: bool = False
  is_late: bool = False  # As in `messages.Pull`.
  behind: int = 0  # Rounds that were in flight when it opened.
  usual_steps: int = 0  # In the contributions that set the pace, once closed.
  progress: float = 0.0  # As in `actions.Merge`.
  phase: str = COLLECTING
  quorum_at: float = -1.0
  grace_s: float = 0.0
  grace_until: float = NEVER
  reason: str = ''
  closed_at: float = -1.0
  version: m.Version | None = None
  digest_f32: str = ''
  digest: str = ''
  handle: int = 0
  # The island, norm and steps of each peak that this round has changed.
  peaks: tuple[tuple[int, float, int], ...] = ()

  def place_of(self, island: int) -> int | None:
    """Returns an island's position among the members, if it is one."""
    k = bisect.bisect_left(
      self.members, island, key=operator.attrgetter('island')
    )
    is_member = k < len(self.members) and self.members[k].island == island
    return k if is_member else None

  def member(self, island: int) -> Member | None:
    place = self.place_of(island)
    return None if place is None else self.members[place]

  @property
  def contributed(self) -> tuple[Member, ...]:
    return tuple([x for x in self.members if x.status == CONTRIBUTED])

  @property
  def undecided(self) -> tuple[Member, ...]:
    return tuple([x for x in self.members if x.status in UNDECIDED])


class Fetch(Record):
  """An anchor's value that was asked for."""

  island: int
  version: m.Version
  since: float  # Or when it last advanced; NEVER once it has arrived.
  asked_at: float


class Recovering(Record):
  """How far the recovery after a restart is."""

  memory: Memory
  snapshot: tuple[tuple[m.Version, str], ...]  # version and digest; () for none
  durable: bool = False  # The event log has this syncer's incarnation.
  since: float = 0.0
  asked: Mapping[int, float] = {}  # island -> when
  answers: Mapping[int, m.Anchors] = {}
  deciding: bool = False
  fetching: Mapping[int, Fetch] = {}  # by fragment
  taken: Mapping[int, m.Version] = {}  # held aside by the driver
  failed: frozenset[tuple[int, int]] = frozenset()  # (fragment, island)
  orders: tuple[a.RestoreOrder, ...] = ()
  restored: a.Restored | None = None


class SyncerState(Record):
  """Everything that the syncer's decisions depend on. See `Island` for the owners.

  Attributes:
    settings: The protocol's settings.
    incarnation: A number that grows with each restart of the syncer.
    config_json: The configuration that islands are told.
    has_task: Whether the syncer makes the initial parameters itself.
    ledger: Which island reads which samples (`samples`).
    dividing: The data sets whose division the event log still lacks (`samples`).
    now: The time of the last event (`turn`).
    phase: One of RECOVERING to FINISHED (`turn`).
    fragments: The newest version of each fragment.
    islands: The newest incarnation of each island, in the order of their ids.
    rounds: The rounds that have opened and are not yet in the event log.
    past: The most recent incarnations that have ended (`accounting`).
    merges: The number of merges in the run (`accounting`).
    recovering: How far the recovery after a restart is (`recovery`).
    seeds: The handles of the initial fragments from an island (`machine`).
    uploads: Contributions outside of rounds, by island and fragment (`uploads`).
    progress: The most progress that any island was told (`progress`).
    vacant_parts: Those that were last logged as having no island (`vacancies`).
  """

  settings: Settings
  incarnation: int
  config_json: str
  has_task: bool
  ledger: sample_ranges.Ledger
  dividing: frozenset[str] = frozenset()
  now: float = 0.0
  phase: str = SEEDING
  fragments: tuple[Fragment, ...] = ()
  islands: Mapping[int, Island] = {}
  rounds: Mapping[m.RoundId, Round] = {}
  past: tuple[Island, ...] = ()
  merges: int = 0
  recovering: Recovering | None = None
  seeds: Mapping[int, int] = {}
  uploads: Mapping[int, Mapping[int, Upload]] = {}
  progress: m.Progress = m.Progress(0.0, 0.0)
  vacant_parts: frozenset[int] = frozenset()
  roster: Roster = Roster()
  first_start: FirstStart = FirstStart()
  totals: RunTotals = RunTotals()
  pace: RunPace = RunPace()
  estimates: Estimates = Estimates()
  slots: Slots = Slots()
  steps: Steps = Steps()
  epochs: Epochs = Epochs()
  snapshot: Snapshots = Snapshots()
  drain: Drain = Drain()
  ending: Ending = Ending()
  counts: Counts = Counts()

  @property
  def counts_steps(self) -> bool:
    """Whether the steps of all islands together end the run."""
    return self.settings.stops_by_steps or self.steps.is_shared

  @property
  def budget(self) -> int:
    """The inner steps of all islands together, as far as they are known."""
    if self.epochs.steps_left is None:
      return self.settings.budget
    return self.steps.steps_made + self.epochs.steps_left

  @property
  def length(self) -> int:
    """The global step at which the run is expected to end."""
    return max(1, -(-self.budget // self.settings.islands))

  @property
  def global_step(self) -> int:
    """Rounds merged x n, skipped slots included, the drain excluded.

    A shard counts the steps up to its own newest slot. In a run that stops by
    steps it is the part of the budget that is done, per configured island. In the
    policy `each`, it is the merged steps per live island.
    """
    settings = self.settings
    if self.epochs.steps_left == 0:
      return self.length
    if self.counts_steps:
      return min(self.length, self.steps.steps_made // settings.islands)
    if settings.stop == STOP_STEPS and self.ending.end_reason == 'steps':
      if self.phase in (EXPORTING, FINISHED):  # The drain has merged the rest.
        return settings.steps
    if settings.mode == 'each':
      return settings.first_step + int(self.slots.steps_done)
    ahead = settings.stride - settings.first_stride
    steps = max(0, self.slots.slots_done * settings.stride - ahead)
    if settings.data_parallel and settings.token_budget > 0:
      # That budget can cut a slot short.
      steps = min(steps, round(self.slots.steps_done))
    return settings.first_step + steps

  @property
  def end_step(self) -> int | None:
    """The global step at which the first budget will end the run, once known."""
    settings = self.settings
    if settings.token_budget <= 0:
      return self.length
    steps = self.global_step - settings.first_step
    tokens = self.tokens_merged - settings.first_tokens
    if steps <= 0 or tokens <= 0:
      return None
    tokens_left = max(0, settings.token_budget - self.tokens_merged)
    steps_left = round(steps * tokens_left / tokens)
    return min(self.length, self.global_step + steps_left)

  @property
  def is_ending(self) -> bool:
    """Whether this syncer has begun to end, and so admits no island."""
    return self.phase in (DRAINING, EXPORTING, FINISHED)

  @property
  def is_preempted(self) -> bool:
    """Whether this syncer is ending while the run goes on."""
    return self.ending.end_reason == TERMINATED

  @property
  def tokens_merged(self) -> int:
    own = self.totals.merged_token_params // sum(self.settings.sizes)
    return self.settings.first_tokens + own


def initial(
  settings: Settings,
  *,
  incarnation: int = 1,
  config_json: str = '{}',
  has_task: bool = True,
  memory: Memory | None = None,
  snapshot: tuple[tuple[m.Version, str], ...] | None = None,
) -> SyncerState:
  """The state of a syncer that has not seen any event.

  Args:
    settings: of the run.
    incarnation: larger than any before.
    config_json: what islands are told.
    has_task: it can make Θ(0) itself.
    memory: of earlier incarnations; with a Θ(0) in it the syncer recovers.
    snapshot: version and digest of each fragment on disk.
  """
  if memory is not None:
    memory = resized(memory, settings.islands, settings.lanes)
  state = SyncerState(
    settings=settings,
    incarnation=incarnation,
    config_json=config_json,
    has_task=has_task,
    ledger=memory.ledger
    if memory
    else branch_point.first_ledger(settings, settings.lanes),
    steps=Steps(
      settings.first_step * settings.islands,
      memory.step_offset if memory else 0,
    ),
  )
  if memory is None:
    return state
  assert incarnation > memory.incarnation
  known = {x: memory.members[x].incarnation for x in memory.members}
  earlier = frozenset(memory.config_hashes) - {'', settings.config_hash}
  outdated = frozenset(
    (index, x.incarnation)
    for index, x in memory.members.items()
    if x.config_hash in earlier
  )
  state = state._replace(roster=Roster(known, earlier, outdated))
  if not memory.history:
    return state
  exported = memory.exported
  if exported and exported.is_final(settings):
    if not exported.is_extended(settings, sum(memory.merged.values())):
      return _at_the_end(state, memory, exported)
  if settings.data_parallel and exported and snapshot:
    # The user may have deleted that model, in order to go back.
    kept = [x.steps for x in memory.history[0] if x.version == snapshot[0][0]]
    if settings.first_step + max(kept, default=0) >= exported.global_step:
      steps = state.steps._replace(exported_step=exported.global_step)
      state = state._replace(steps=steps)
  return state._replace(
    phase=RECOVERING,
    recovering=Recovering(memory, snapshot or ()),
    merges=memory.merges,
    slots=Slots(
      memory.next_slot,
      slots_done=len(memory.slots),
      steps_done=memory.steps_done,
    ),
  )


def _at_the_end(
  state: SyncerState, memory: Memory, exported: Exported
) -> SyncerState:
  """Everything is done; who has not heard of it hears of it now."""
  return state._replace(
    phase=EXPORTING,
    recovering=Recovering(memory, ()),
    ending=Ending(end_reason=exported.reason, exported=exported.params_digest),
    fragments=tuple(
      Fragment(version=x[-1].version, digest=x[-1].digest, handle=0)
      for x in memory.history
    ),
    merges=memory.merges,
    slots=Slots(slots_done=len(memory.slots), steps_done=memory.steps_done),
  )
