"""The state of the syncer: frozen records, replaced as a whole."""

from collections.abc import Mapping
from typing import NamedTuple

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import branch_point
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.settings import SITES
from diloco_jax.protocol.settings import STOP_STEPS
from diloco_jax.protocol.settings import TERMINATED
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer.tape_reader import Exported
from diloco_jax.protocol.syncer.tape_reader import Inclusion
from diloco_jax.protocol.syncer.tape_reader import Memory
from diloco_jax.protocol.syncer.tape_reader import resized

# Phases of a run.
RECOVERING = 'recovering'  # after a restart: who holds what?
SEEDING = 'seeding'  # Θ(0) is not there yet
OPEN = 'open'
DRAINING = 'draining'  # every live island is asked once more
EXPORTING = 'exporting'
FINISHED = 'finished'

# Standing of an island.
ENTERING = 'entering'  # welcomed; does not hold every fragment yet
READY = 'ready'  # holds every fragment, the run has not started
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

NEVER = float('inf')

# What keeps an island from the run's pace.
COMPUTE, UPLINK, DOWNLINK = 'compute', 'uplink', 'downlink'
LINKS = (UPLINK, DOWNLINK)
DATA = 'data'  # It idles between steps, so that its data lasts for the run.


class Losses(NamedTuple):
  """An island's first training loss, its moving average, and the lowest one."""

  first: float
  mean: float
  best: float


class Peak(NamedTuple):
  """The largest update of a fragment that an island has had merged in full."""

  norm: float = 0.0
  steps: int = 1
  # The number of the island's own updates that this syncer has seen. A peak from
  # an earlier syncer or a peer has none, and cannot show that an island broke.
  merges: int = 0


class Downlink(Record):
  """The broadcasts to one island. Sizes count the parameters of whole fragments."""

  in_flight: Mapping[int, float] = {}  # Sizes, for fragments in `Island.sent`.
  busy_since: float = 0.0  # The last arrival, or the end of an idle time.
  # These are decaying sums over the recent arrivals.
  carried: float = 0.0
  busy_s: float = 0.0

  @property
  def rate(self) -> float:
    """A lower bound of the parameters per second, or 0 if it is unknown."""
    return self.carried / self.busy_s if self.busy_s else 0.0


class Fragment(Record):
  """What the syncer knows of one fragment."""

  version: m.Version
  digest: str
  handle: int  # the encoded newest value
  round: m.RoundId | None = None
  slot: int = -1
  included: Mapping[int, Inclusion] = {}
  steps: int = 0  # Inner steps of all islands that are merged into it.
  # Of recent contributions: norm, and inner steps in it.
  norms: tuple[tuple[float, int], ...] = ()
  declined: Mapping[int, tuple[int, ...]] = {}  # counts without its steps
  peaks: Mapping[int, Peak] = {}  # By island.
  recent: Mapping[int, Peak] = {}  # Moving averages, by island.
  # This syncer's first version, and the earlier ones with the same digest.
  first: m.Version = m.NO_VERSION
  same_as_first: frozenset[m.Version] = frozenset()
  ratio: float = 1.0  # See `actions.Merged`.


class Island(Record):
  """What the syncer knows of one island (id >= 0) or evaluator (id < 0)."""

  id: int
  incarnation: int
  nonce: str
  peer: str  # '' while disconnected
  status: str
  entry: str
  since: float  # of the status
  lease_until: float
  state: str = m.RESTORING
  state_since: float = 0.0
  reported_at: float = -NEVER
  seq: int = -1
  step: int = 0
  tokens: int = 0
  baseline: bool = False  # a first report has set the step to count from
  step_time_s: float = 0.0  # Between boundaries, which are `call_steps` apart.
  call_steps: int = 1
  credits: int = 0
  versions: tuple[m.Version, ...] = ()
  sent: Mapping[int, tuple[m.Version, float]] = {}  # in flight, in order
  slot: int = -1
  captured_slot: int = -1
  opened_slot: int = -1  # `each`: newest slot of this island with a round
  starts: int = 0  # how often it was told to train
  started_at: float = 0.0  # when it was told last
  participating: bool = False
  offences: int = 0  # refused for bad content, in a row
  wild: bool = False  # quarantined, and still holds what was refused
  trained: int = 0  # token_params, as reported
  lost: int = 0
  lost_steps: int = 0
  merged: int = 0  # token_params in merges
  loss: float | None = None
  admitted: bool = True  # its incarnation is durable
  seeds_state: bool = False
  begin: int = 0  # first sample of its lease, in its lane
  first_step: int = 0  # its cumulative step when it was admitted
  offered_at: float = -NEVER  # samples, last; NEVER: that is not durable yet
  from_anchors: bool = False  # see `messages.Welcome`
  carried: int = 0  # token_params of its predecessor that it brought along
  healthy: bool = True
  has_inner_state: bool = False
  donors: tuple[int, ...] = ()  # asked for their inner state, in order
  donor_asked_at: float = 0.0  # Or when the donor's state last advanced.
  is_relayed: bool = False  # That state has been passed on to this island.
  # Resends and lost connections since a payload last went through.
  repeats: int = 0
  stepped_at: float = -NEVER  # When it last reported a new step.
  answer_s: float = 0.0  # From the opening of a round to its contribution.
  dispatched: int = 0  # Its newest step known from a report or a merge.
  draining: bool = False  # This and `closing` are as in `messages.Report`.
  closing: bool = False
  lost_at: float = NEVER  # When its last connection closed.
  # The remaining fields are used only with `Settings.pools`.
  step_times: tuple[float, ...] = ()  # The most recent ones.
  usual_s: float = 0.0  # Their median.
  batch: float = 0.0  # Tokens per step.
  upload_times: tuple[float, ...] = ()
  uploaded_at: float = -NEVER
  adopted_at: tuple[int, ...] = ()  # The run's merges at its last adoptions.
  limit: str = ''  # COMPUTE, one of LINKS, or '' if it keeps the pace.
  limit_since: int = 0  # In merges of the run.
  lasting_limit: str = ''  # The last limit that has held for a period.
  paced_step: int = 0  # Its step when it was last told the progress.
  losses: Losses | None = None
  suspicion: int = 0  # Deviating contributions minus ordinary ones.
  merged_at: tuple[int, int] = (0, 0)  # The run's merges, and its own step.
  refusal: str = ''  # Why a contribution was refused since then.
  warned: tuple[str, ...] = ()
  surge: float = 0.0  # Its last norm, relative to the largest merged one.
  was_limited: bool = (
    False  # Its last update was too large to be merged in full.
  )
  busy_s: float = 0.0  # The part of `usual_s` in which it does not idle.
  interval_s: float = 0.0  # See `messages.Pace`.
  # The remaining fields are used from revision 4.
  downlink: Downlink = Downlink()
  rejected: tuple[int, ...] = ()  # See `messages.Report`.
  makes_start: bool = False  # This and `state_size` are from its Hello.
  state_size: m.StateSize | None = None
  has_old_state: bool = False  # It has restored an outdated optimizer state.
  skips_moments: bool = False  # Those of a peer would take too long.
  delayed_since: float = NEVER  # It has lacked only a peer's state since then.

  @property
  def is_evaluator(self) -> bool:
    return self.id < 0

  @property
  def awaits_relayed_state(self) -> bool:
    waits = self.entry == m.PEER_STATE and not self.has_inner_state
    return self.is_relayed and self.status == ENTERING and waits


class Member(Record):
  """One island in one round, frozen at opening."""

  island: int
  incarnation: int
  status: str = PENDING
  asked_at: float = 0.0
  contribution: m.Contribution | None = None
  why: str = ''
  carried: bool = (
    False  # It was an `Upload`, and does not count for the quorum.
  )
  norm: float = 0.0
  trust: float = 1.0  # A factor of its weight.
  moved_at: float = -NEVER  # See `Upload`.
  boost: float = 1.0  # Another factor of its weight; see `weights.by_site`.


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
  quorum: int  # K_r, only ever lowered
  members: tuple[Member, ...]  # by island id
  owner: int = -1  # `each`: the island whose round it is
  drain: bool = False
  behind: int = 0  # Rounds that were in flight when it opened.
  usual_steps: int = 0  # In the contributions that set the pace, once closed.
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

  @property
  def contributed(self) -> tuple[Member, ...]:
    return tuple([x for x in self.members if x.status == CONTRIBUTED])

  @property
  def undecided(self) -> tuple[Member, ...]:
    return tuple([x for x in self.members if x.status in UNDECIDED])


class Estimates(Record):
  """Moving averages; None until there is a sample. Seconds."""

  encode_s: float | None = None
  transfer_s: float | None = None
  merge_s: float | None = None
  round_s: float | None = None
  unqueued_s: float | None = None  # A round that waited behind no others.
  merged_at: tuple[float, ...] = ()  # The times of the latest merges.

  @property
  def sync_s(self) -> float | None:
    """xi_sync = encode + merge + one-way transfer."""
    if self.encode_s is None or self.transfer_s is None:
      return None
    if self.merge_s is None:
      return None
    return self.encode_s + self.transfer_s + self.merge_s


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
  durable: bool = False  # the incarnation is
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
  """Everything that the syncer's decisions depend on."""

  settings: Settings
  incarnation: int
  config_json: str
  has_task: bool  # it makes Θ(0) itself
  ledger: sample_ranges.Ledger
  now: float = 0.0
  phase: str = SEEDING
  recovering: Recovering | None = None
  snapshots: int = 0  # numbers given
  snapshot_at: float = -NEVER  # when the newest was begun
  snapshot_merges: int = -1  # merges that it holds
  snapshot_saving: bool = False
  snapshot_s: float = 0.0  # How long the last snapshot took.
  started: bool = False  # the first islands were told to train
  first_ready_at: float = -1.0
  fragments: tuple[Fragment, ...] = ()
  islands: Mapping[int, Island] = {}  # in the order of their ids
  incarnations: Mapping[int, int] = {}  # largest given, per island
  past: tuple[Island, ...] = ()  # ended incarnations
  rounds: Mapping[m.RoundId, Round] = {}
  next_round: int = 0
  next_slot: int = 0  # the next to open for the first time
  retries: tuple[int, ...] = ()  # slots to open again
  # Those of them for which islands must make the steps again.
  unpaid: frozenset[int] = frozenset()
  slots_done: int = 0  # merged or skipped
  steps_done: float = 0.0  # `each`: sum of c_steps / live islands
  merges: int = 0
  merged_token_params: int = 0
  estimates: Estimates = Estimates()
  refusals: Mapping[str, int] = {}
  closes: Mapping[str, int] = {}
  warned_pace: bool = False
  seeder: int | None = None  # the island that was asked for Θ(0)
  seeds: Mapping[int, int] = {}  # fragment -> handle, sent by an island
  to_drain: tuple[int, ...] = ()  # fragments not yet asked for
  unresponsive: frozenset[int] = frozenset()  # Islands that missed the drain.
  is_hurried: bool = False  # It was told to stop after its export had begun.
  end_reason: str = ''
  ends_at: float = NEVER  # of the drain, then of waiting for leaves
  exported: str = ''  # digest of what is on disk; not said yet
  params_digest: str = ''
  returned: bool = False  # it came back when all was done
  empties: int = 0  # rounds in a row that nothing came for in time
  steps_made: int = 0  # Inner steps that count towards the budget.
  opened_at: Mapping[m.RoundId, float] = {}  # Of recent rounds.
  warned_quorum: bool = False
  step_offset: int = 0  # See `tape_reader.resized`.
  earlier_hashes: frozenset[str] = frozenset()  # Of the run's former settings.
  # The islands and incarnations that were admitted with such settings.
  outdated: frozenset[tuple[int, int]] = frozenset()
  uploads: Mapping[int, Mapping[int, Upload]] = {}  # By island and fragment.
  progress: m.Progress = m.Progress(0.0, 0.0)  # The most that was reported.
  guards_upgraded: bool = False
  dividing: frozenset[str] = frozenset()  # Data sets, until that is logged.
  steps_left: int | None = None  # Inner steps, if the data ends the run.
  awaited: tuple[
    int, ...
  ] = ()  # Absent islands whose data the others wait for.
  ended_elsewhere: str = ''  # See `actions.EndedElsewhere`.
  revoked: frozenset[int] = frozenset()
  forgotten_token_params: int = 0  # Trained by incarnations older than `past`.
  upgraded_to: int = 0  # The revision of the guards, if they were upgraded.

  @property
  def guard_revision(self) -> int:
    """The revision whose guards are in force."""
    return max(self.settings.revision, self.upgraded_to)

  @property
  def allows_for_data(self) -> bool:
    """Whether the guards allow for islands with different data."""
    return self.guards_upgraded or self.settings.revision >= SITES

  @property
  def budget(self) -> int:
    """The inner steps of all islands together, as far as they are known."""
    if self.steps_left is None:
      return self.settings.budget
    return self.steps_made + self.steps_left

  @property
  def length(self) -> int:
    """The global step at which the run is expected to end."""
    return max(1, -(-self.budget // self.settings.islands))

  @property
  def global_step(self) -> int:
    """Rounds merged x n, skipped slots included, the drain excluded.

    Of several shards each counts to its newest slot. In a run that stops by
    steps it is the part of the budget that is done, per configured island.
    """
    settings = self.settings
    if self.steps_left == 0:
      return self.length
    if settings.stops_by_steps:
      return min(self.length, self.steps_made // settings.islands)
    if settings.stop == STOP_STEPS and self.end_reason == 'steps':
      if self.phase in (EXPORTING, FINISHED):  # The drain has merged the rest.
        return settings.steps
    if settings.mode == 'each':
      return settings.first_step + int(self.steps_done)
    ahead = settings.stride - settings.first_stride
    return settings.first_step + max(
      0, self.slots_done * settings.stride - ahead
    )

  @property
  def is_ending(self) -> bool:
    """Whether this syncer has begun to end, and so admits no island."""
    return self.phase in (DRAINING, EXPORTING, FINISHED)

  @property
  def is_preempted(self) -> bool:
    """Whether this syncer is ending while the run goes on."""
    return self.settings.preemptible and self.end_reason == TERMINATED

  @property
  def tokens_merged(self) -> int:
    own = self.merged_token_params // sum(self.settings.sizes)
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
  if memory is not None and settings.elastic:
    memory = resized(memory, settings.islands, settings.lanes)
  state = SyncerState(
    settings=settings,
    incarnation=incarnation,
    config_json=config_json,
    has_task=has_task,
    ledger=memory.ledger
    if memory
    else branch_point.first_ledger(settings, settings.lanes),
    steps_made=settings.first_step * settings.islands,
  )
  if memory is None:
    return state
  assert incarnation > memory.incarnation
  known = {x: memory.members[x].incarnation for x in memory.members}
  state = state._replace(incarnations=known, step_offset=memory.step_offset)
  if settings.elastic:
    earlier = frozenset(memory.config_hashes) - {'', settings.config_hash}
    outdated = frozenset(
      (index, x.incarnation)
      for index, x in memory.members.items()
      if x.config_hash in earlier
    )
    state = state._replace(earlier_hashes=earlier, outdated=outdated)
  if not memory.history:
    return state
  exported = memory.exported
  if exported and exported.is_final(settings):
    if not exported.is_extended(settings, sum(memory.merged.values())):
      return _at_the_end(state, memory, exported)
  return state._replace(
    phase=RECOVERING,
    recovering=Recovering(memory, snapshot or ()),
    merges=memory.merges,
    next_slot=memory.next_slot,
    slots_done=len(memory.slots),
    steps_done=memory.steps_done,
  )


def _at_the_end(
  state: SyncerState, memory: Memory, exported: Exported
) -> SyncerState:
  """Everything is done; who has not heard of it hears of it now."""
  return state._replace(
    phase=EXPORTING,
    recovering=Recovering(memory, ()),
    exported=exported.params_digest,
    end_reason=exported.reason,
    fragments=tuple(
      Fragment(version=x[-1].version, digest=x[-1].digest, handle=0)
      for x in memory.history
    ),
    merges=memory.merges,
    slots_done=len(memory.slots),
    steps_done=memory.steps_done,
  )
