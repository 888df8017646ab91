"""The messages between islands and the syncer, and the identifiers in them.

Every message is frozen and holds ids, versions, counts and payload *handles*;
never arrays. A handle is a number that only the local driver understands: it
is not sent, the receiving driver puts its own in its place. 0 means none.

Units: `_s` seconds, `steps` inner steps, `tokens` tokens. `token_params` are
tokens times parameters, summed over fragments: exact integers, from which a
reader gets tokens by dividing by the number of parameters.
"""

import math
from typing import NamedTuple

from diloco_jax.protocol.immutable import added
from diloco_jax.protocol.immutable import frozen


class Version(NamedTuple):
  """The version of a fragment, ordered lexicographically."""

  incarnation: int  # of the syncer that made it; never reused
  merges: int  # of this fragment so far


NO_VERSION = Version(0, 0)  # nothing yet: older than any


class RoundId(NamedTuple):
  """One attempt to merge one fragment."""

  incarnation: int  # of the syncer
  number: int


class CaptureId(NamedTuple):
  """A copy of one fragment of one island at a step boundary."""

  incarnation: int  # of the island
  number: int


class SampleRange(NamedTuple):
  """Samples begin <= i < end of a lane; lane m of `lanes` owns i % lanes == m."""

  lane: int
  lanes: int
  begin: int
  end: int  # -1: open ended

  @property
  def is_open(self) -> bool:
    return self.end < 0


class DataSet(NamedTuple):
  """The training data of an island."""

  key: str  # Islands have the same key exactly if they have the same data.
  rows: int  # The samples in one epoch.
  is_own: bool  # The island has named it, instead of using the run's source.


class Sources(NamedTuple):
  """What a data set trains on, whatever it holds out."""

  key: str  # Of the training rows of all sources.
  weights: tuple[float, ...]


class Mixture(NamedTuple):
  """The weights of the sources before a position of every lane."""

  until: int
  weights: tuple[float, ...]


class SourcePosition(NamedTuple):
  """How far one source has been read, and in which order."""

  key: str  # Of its training rows.
  shuffle: int  # That of the first data set that had this source.
  number: int  # Its index in that data set, which also seeds its order.
  counts: tuple[int, ...]  # The rows that were read in each data shard.


class StateSize(NamedTuple):
  """The size of an island's inner state on the wire, in float32 values."""

  whole: int
  essential: int  # The part that only a peer can provide.


class Taken(NamedTuple):
  """The newest offer of samples that an island has taken."""

  number: int
  step: int  # the one after it has read the first of them


NOT_TAKEN = Taken(0, 0)


class Progress(NamedTuple):
  """How far a run is."""

  step: float  # The global step.
  fraction: float  # Of the step or token budget, whichever ends the run first.

  def position(self, steps: int = 0) -> int:
    """Returns the global step, or the step of a schedule of length `steps`.

    It is rounded up, because an island's peers may not have reported the same
    step yet. Equal islands then follow their own step counts exactly.
    """
    return math.ceil((self.fraction * steps if steps else self.step) - 1e-6)

  def at_least(self, other: 'Progress') -> 'Progress':
    fraction = min(1.0, max(self.fraction, other.fraction))
    return Progress(max(self.step, other.step), fraction)


# The version of the messages and of the rules. It rises with every change after which
# an event log would replay differently. Each log records it, and a syncer refuses an
# island that has another one.
PROTOCOL_VERSION = 6
# In `Superseded`: the island has no successor, and should join again.
FORGOTTEN = 2**31 - 1


# What an island says that it is doing. All but `training` are checked by the
# syncer: `waiting` against the slot, the others against a limit of time.
TRAINING = 'training'
WAITING = 'waiting'
COMPILING = 'compiling'
RESTORING = 'restoring'
PREPARING = 'preparing'  # It receives the model, but cannot start yet.
SAVING = 'saving'
EVALUATING = 'evaluating'
IDLE = 'idle'  # It takes part in rounds, but has no step to take yet.
PAUSED = 'paused'  # A user's loop has not called for a while, and may hang.
ISLAND_STATES = (
  TRAINING, WAITING, COMPILING, RESTORING, SAVING, EVALUATING, PREPARING, IDLE,
  PAUSED,
)  # fmt: skip

# In `Hello.source_keys`, for data that no other island is known to have.
UNKNOWN_SOURCE = '?'

ISLAND = 'island'
EVALUATOR = 'evaluator'
ROLES = (ISLAND, EVALUATOR)

# How a newcomer gets its state (rule 10).
FRESH = 'fresh'  # the run is at its start: parameters from the syncer
OWN_CHECKPOINT = 'own_checkpoint'
PEER_STATE = 'peer_state'
PARAMETERS_ONLY = 'parameters_only'
ENTRIES = (FRESH, OWN_CHECKPOINT, PEER_STATE, PARAMETERS_ONLY)


# Before joining.


@frozen
class AskConfig:
  """Island -> syncer: what is this run? `given` are its own `run` fields."""

  protocol_version: int
  given: tuple[tuple[str, str], ...] = ()  # (dotted path, JSON value)


@frozen
class RunConfig:
  """Syncer -> island: the configuration of the run."""

  config_json: str
  config_hash: str


@frozen
class Hello:
  """Island -> syncer: I want to join. Repeated with one nonce: one joining."""

  protocol_version: int
  role: str
  island: int  # the wanted index; -1: any free one
  nonce: str  # drawn once per process, tells a repeat from a restart
  fingerprint: str  # of the fragment layout
  config_hash: str
  step: int = 0  # cumulative inner steps of a restored checkpoint
  tokens: int = 0
  versions: tuple[Version, ...] = ()  # anchors held (restored or kept)
  digests: tuple[str, ...] = ()  # of those anchors
  has_inner_state: bool = False
  seeds_state: bool = False  # it can give Θ(0), where the syncer has no task
  global_step: int = 0  # that the checkpoint was saved at
  samples_per_step: int = 0  # its batch; 0: the data position is its own affair
  given: int = 0  # incarnation, by the coordinator of several shards
  keeps_inner_state: bool = True  # a peer's is of use to it
  borrows: bool = False  # it can turn to any sample of any lane
  data: DataSet | None = added(None)  # None: its task reads its own data.
  makes_start: bool = added(False)  # It may have the initial parameters.
  state_size: StateSize | None = added(None)
  sources: Sources | None = added(None)
  # One for each weight of `sources`. An island that borrows undeclared data
  # sends a key of its sampled rows, or UNKNOWN_SOURCE.
  source_keys: tuple[str, ...] = added(())


@frozen
class Refusal:
  """Syncer -> island: you cannot join. Final for this process."""

  reason: str
  detail: str


@frozen
class Welcome:
  """Syncer -> island: who you are. The newest fragments follow."""

  island: int
  incarnation: int
  syncer_incarnation: int
  entry: str  # one of ENTRIES
  versions: tuple[Version, ...]  # newest of each fragment
  lease_s: float
  report_every_s: float
  seed_wanted: bool = False  # send Θ(0) as Seed messages
  # Samples of a checkpoint's last steps are leased again: drop what it has
  # beyond its anchors, or a fragment would get them twice.
  from_anchors: bool = False


@frozen
class Start:
  """Syncer -> island: you hold every fragment; train.

  Also sent to re-admit an island whose lease had lapsed. In lock step it voids
  the outstanding captures, and `next_slot` is due n steps later.
  """

  island: int
  incarnation: int
  global_step: int  # also the learning-rate index of a newcomer
  rewarm_steps: int  # > 0: ramp the inner rate, the moments are new
  next_slot: int
  stop_step: int  # lock step: stop at this inner step; -1: only when told
  samples: SampleRange
  seq: int = 1  # grows with each new one; a repeat changes nothing
  progress: Progress | None = added(None)
  shuffle: int | None = added(None)  # Selects the order of its data set.
  idle: bool = added(False)  # It may not take its first step yet.
  # Replaces the entry of the Welcome if a peer's state would take too long.
  entry: str = added('')
  mixtures: tuple[Mixture, ...] = added(())  # Those that it no longer has.
  # Where each source begins, if any continues from an earlier data set.
  sources: tuple[SourcePosition, ...] = added(())
  # Unless it is -1, the island counts towards `stop_step` from this step.
  merged_steps: int = added(-1)
  steps_missed: int = added(0)  # Its first capture comes this many steps early.
  tokens: int = added(0)  # As in the newest `Broadcast` of the first fragment.


# While training.


@frozen
class Report:
  """Island -> syncer, after finished steps, and at least every report_every."""

  island: int
  incarnation: int
  seq: int
  step: int  # cumulative inner steps that the device has finished
  tokens: int
  step_time_s: float  # mean over the steps since the last report; 0: none
  versions: tuple[Version, ...]  # anchors held
  state: str = TRAINING
  slot: int = -1  # the slot waited for, in state `waiting`
  captured_slot: int = -1  # lock step: the newest slot captured
  loss: float | None = None
  trained_token_params: int = 0
  lost_token_params: int = 0  # dropped by overwriting
  lost_steps: int = 0
  healthy: bool = True  # false: own loss or parameters are not finite
  has_inner_state: bool = False  # restored, donated or trained
  carried_token_params: int = 0  # of trained: pending in a restored checkpoint
  taken: Taken = NOT_TAKEN
  reverted: bool = False  # it is back at its anchors, and waits for a start
  # These are set only in runs that stop by steps.
  ahead: int = added(0)  # Steps that are dispatched and not finished.
  draining: bool = added(False)  # It was told to stop stepping.
  closing: bool = added(False)  # Its loop has ended; it leaves once merged.
  call_steps: int = added(1)  # Inner steps from one boundary to the next.
  arrived: tuple[int, ...] = added(())  # Fragments that await adoption.
  rejected: tuple[int, ...] = added(())  # Fragments with a wrong digest.
  shares_budget: bool = added(False)  # As in its own settings.
  at_end: bool = added(False)  # On a fixed schedule, it takes no further step.


@frozen
class Offer:
  """Syncer -> island: read these samples next.

  With an end they are a loan, after which it goes on where it was. Without,
  it was given up and others have its samples: it goes back to its anchors.
  """

  island: int
  incarnation: int
  number: int  # grows with each new one; a repeat changes nothing
  samples: SampleRange
  # It is to skip `samples.end` samples of its own lane, which others will read.
  skips: bool = added(False)


@frozen
class Pace:
  """Syncer -> island: the run's progress at one of your steps, and its rate."""

  island: int
  incarnation: int
  syncer_incarnation: int
  step: int
  progress: Progress
  per_step: Progress
  steps: int  # The length of the run, which a resume can raise.
  epochs: float = added(0.0)  # A resume can change these too.
  interval_s: float = added(0.0)  # The least time from one step to the next.
  holds: bool = added(False)  # It is to take no step until further notice.


@frozen
class Pull:
  """Syncer -> island: give fragment p for this round."""

  island: int
  incarnation: int
  round: RoundId
  fragment: int
  slot: int = -1  # lock step: the slot whose capture is meant
  drain: bool = False
  # The round has opened so late that it stretches the period.
  is_late: bool = added(False)


@frozen
class Contribution:
  """Island -> syncer: Δ of one capture, encoded."""

  island: int
  incarnation: int
  round: RoundId
  fragment: int
  capture: CaptureId
  base: Version  # of the anchor that Δ is relative to
  c_steps: int
  c_tokens: int
  held_s: float  # from the pull's arrival to sending
  encode_s: float  # the part of held_s that copying and encoding took
  fingerprint: str
  step: int = 0  # the island's cumulative step at the capture
  taken: Taken = NOT_TAKEN
  payload: int = 0


@frozen
class Declined:
  """Island -> syncer: no step since my anchor; nothing to give."""

  island: int
  incarnation: int
  round: RoundId
  fragment: int


@frozen
class Broadcast:
  """Syncer -> island: the newest value of a fragment."""

  island: int
  incarnation: int
  syncer_incarnation: int
  fragment: int
  version: Version
  round: RoundId | None  # that made it; None: a start or recovery value
  slot: int  # lock step: the slot merged; -1 otherwise
  digest: str  # of the decoded value
  named: CaptureId | None  # the last capture of this island in it
  global_step: int
  base: Version | None = None  # that the island holds, as far as is known
  stride: int = 0  # EACH: inner steps to the next capture; 0: n
  payload: int = 0
  # With a token budget, the tokens of all islands that are merged into this version.
  tokens: int = added(0)


# Reasons that say nothing of the contribution itself.
UNJUDGED = ('late', 'round', 'gone')


@frozen
class Refused:
  """Syncer -> island: your contribution was not merged; Θ follows."""

  island: int
  incarnation: int
  round: RoundId
  fragment: int
  reason: str


@frozen
class Closed:
  """Syncer -> island: this slot is neither open nor to be retried; go on."""

  island: int
  incarnation: int
  slot: int


@frozen
class Lapsed:
  """Syncer -> island, lock step: you are not waited for until a new start.

  What has come is adopted at once; the start waits for it.
  """

  island: int
  incarnation: int
  seq: int  # of the newest start; a newer one ends this


@frozen
class Revert:
  """Syncer -> island in quarantine: go back to your anchors. And back: done."""

  island: int
  incarnation: int
  seq: int  # of the newest start


@frozen
class Leave:
  """Island -> syncer: I go, politely."""

  island: int
  incarnation: int
  reason: str


@frozen
class Ending:
  """Island -> the other shards: one has begun to end the run."""

  island: int
  incarnation: int
  reason: str


@frozen
class Drain:
  """Syncer -> island: stop stepping and answer pulls, or step again.

  Sent only in runs that stop by steps, and repeated until a report agrees.
  """

  island: int
  incarnation: int
  syncer_incarnation: int
  draining: bool


@frozen
class Finished:
  """Syncer -> island: the run is over. `versions` are the final ones."""

  reason: str
  global_step: int
  versions: tuple[Version, ...]


@frozen
class Superseded:
  """Syncer -> island: your incarnation is over; stop."""

  island: int
  incarnation: int


# Seeding, recovery, donation.


@frozen
class Seed:
  """Island -> syncer: the start value of one fragment."""

  island: int
  incarnation: int
  fragment: int
  fingerprint: str
  payload: int = 0


@frozen
class AskAnchors:
  """Syncer -> island, after a restart: which anchors do you hold?"""

  island: int
  incarnation: int
  syncer_incarnation: int


@frozen
class Anchors:
  """Island -> syncer. Answering fences older syncer incarnations."""

  island: int
  incarnation: int
  syncer_incarnation: int
  versions: tuple[Version, ...]
  digests: tuple[str, ...]
  step: int
  tokens: int
  training: bool = True  # it has been told to start
  step_time_s: float = 0.0  # of its newest step; 0: it has made none
  reverted: bool = False  # see `Report`


@frozen
class AskAnchor:
  """Syncer -> island: send the value of this anchor."""

  island: int
  incarnation: int
  syncer_incarnation: int
  fragment: int
  version: Version


@frozen
class AnchorValue:
  """Island -> syncer."""

  island: int
  incarnation: int
  syncer_incarnation: int
  fragment: int
  version: Version
  digest: str
  payload: int = 0


@frozen
class AskDonation:
  """Syncer -> healthy island: your inner state, for a newcomer."""

  island: int
  incarnation: int
  recipient: int
  recipient_incarnation: int
  without_moments: bool = added(False)


@frozen
class Donation:
  """Healthy island -> syncer -> newcomer: inner state at one boundary."""

  island: int  # the donor
  incarnation: int
  recipient: int
  recipient_incarnation: int
  step: int
  digest: str
  payload: int = 0
  without_moments: bool = added(False)


# The state machines never see these two; see `transport.attachments`.


@frozen
class Attachment:
  """Island -> syncer: data that is not part of training."""

  island: int
  number: int
  payload: int = 0


@frozen
class Receipt:
  """Syncer -> island: the answer to an attachment."""

  number: int
  answer: str


TO_SYNCER = (
  AskConfig, Hello, Report, Contribution, Declined, Revert, Leave, Ending,
  Seed, Anchors, AnchorValue, Donation, Attachment,
)  # fmt: skip
TO_ISLAND = (
  RunConfig, Refusal, Welcome, Start, Pull, Broadcast, Refused, Closed,
  Lapsed, Revert, Finished, Superseded, AskAnchors, AskAnchor, AskDonation,
  Donation, Offer, Drain, Pace, Receipt,
)  # fmt: skip
# Messages that carry a tensor payload travel on the bulk channel.
BULK = (Contribution, Broadcast, Seed, AnchorValue, Donation, Attachment)
MESSAGES = {m.__name__: m for m in (*TO_SYNCER, *TO_ISLAND)}

Message = (
  AskConfig | RunConfig | Hello | Refusal | Welcome | Start | Report | Pull
  | Contribution | Declined | Broadcast | Refused | Closed | Lapsed | Revert
  | Leave | Ending | Finished
  | Superseded | Seed | AskAnchors | Anchors | AskAnchor | AnchorValue
  | AskDonation | Donation | Offer | Drain | Pace | Attachment | Receipt
)  # fmt: skip
