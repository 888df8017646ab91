"""The state of an island's machine: frozen records."""

from typing import Any, NamedTuple

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.settings import Settings

# Phases.
CALLING = 'calling'  # hello sent, no welcome yet
JOINING = 'joining'  # welcomed, collecting every fragment
TRAINING = 'training'
STOPPED = 'stopped'

# Why an island leaves whose loss is not finite: it has nothing worth keeping.
UNHEALTHY = 'unhealthy'
FORGOTTEN = 'forgotten'  # The syncer has lost the record of its admission.
# Why an island leaves whose run was stopped before its end.
RUN_STOPPED = 'stopped'


class Capture(Record):
  """What is kept of one capture until it is resolved."""

  id: m.CaptureId
  round: m.RoundId | None  # None: lock step, not pulled yet
  slot: int
  due: int  # lock step: the step of the capture
  c_steps: int
  c_tokens: int
  base: m.Version
  pulled_at: float
  handle: int = 0  # the encoded payload; 0 until it is there
  encode_s: float = 0.0
  detached: bool = False  # overwritten since: its steps left the counters
  closed: bool = False  # lock step: its slot is not waited for any more


class Incoming(Record):
  """The newest received value of a fragment, not adopted yet."""

  version: m.Version
  round: m.RoundId | None
  slot: int
  digest: str
  named: m.CaptureId | None
  stride: int
  handle: int
  tokens: int = 0  # See `messages.Broadcast`.
  staged: bool = False
  mode: str = ''  # how it is prepared to be adopted
  capture: m.CaptureId | None = None  # whose Δ_c is in it


class Held(Record):
  """One fragment as this island holds it.

  Counters are kept as offsets: c_steps = step - step0, so that a step costs
  nothing per fragment.
  """

  anchor: m.Version | None = None
  digest: str = ''
  step0: int = 0
  tokens0: int = 0
  capture: Capture | None = None
  incoming: Incoming | None = None
  pull: m.Pull | None = None
  pull_at: float = 0.0
  announced: m.Version = m.NO_VERSION  # The newest one at the Welcome.


class IslandState(Record):
  """Everything that an island's decisions depend on."""

  settings: Settings
  role: str
  wanted: int  # index asked for, -1: any
  nonce: str
  has_inner_state: bool
  seeds_state: bool
  held: tuple[Held, ...]
  waiting: frozenset[int] = frozenset()  # those with an `incoming` or a `pull`
  now: float = 0.0
  phase: str = CALLING
  peer: str = ''
  lost_at: float = 0.0  # when the connection was lost last
  island: int = -1
  incarnation: int = 0
  syncer_incarnation: int = 0
  lease_s: float = 0.0
  report_every_s: float = 1.0
  state: str = m.RESTORING  # declared
  seq: int = 0
  reported_at: float = 0.0
  boundary: int = 0  # steps dispatched
  tokens: int = 0  # of dispatched steps
  step: int = 0  # steps finished by the device
  step_tokens: int = 0
  step_time_s: float = 0.0  # since the last report
  call_steps: int = 1
  newest_step_s: float = 0.0
  loss: float | None = None
  healthy: bool = True
  captures: int = 0  # numbers given
  next_slot: int = 0
  due: int = 0  # step of the next slot's capture
  captured_slot: int = -1
  waiting_slot: int = -1  # lock step: what the last boundary waited for
  stop_step: int = -1
  draining: bool = False  # the syncer asks for the last time
  budget_step: int = -1  # By this step it has done the budget even alone.
  closing: bool = False  # The loop has ended; it leaves once all is merged.
  global_step: int = 0  # the newest heard of
  finished: bool = False
  dismissed: str = ''  # Why it must leave although the run is not complete.
  final: tuple[m.Version, ...] = ()  # evaluator: leave when these are held
  starts: int = 0  # number of the newest start
  revert: int = 0  # asked for by the syncer: the start that it is about
  reverted: int = 0  # done for
  lapsed: bool = False  # lock step: nobody waits for it until the next start
  tokens_before: int = 0  # trained by older incarnations
  lost: int = 0  # token_params
  lost_steps: int = 0
  merged: int = 0  # token_params known to be merged
  samples_per_step: int = 0
  borrows: bool = False  # see `messages.Hello`
  account: sample_ranges.Account = sample_ranges.Account()
  taken: m.Taken = m.NOT_TAKEN
  saved_global_step: int = 0  # of the checkpoint that this came from
  carried: int = 0  # token_params that the checkpoint held as pending
  donations: tuple[m.AskDonation, ...] = ()  # asked for since the last copy
  donating: tuple[m.AskDonation, ...] = ()  # answered by the one being encoded
  save_due: bool = False
  saves: int = 0  # numbers given
  saving: bool = False
  saving_since: float = 0.0
  entry: str = ''  # how it got its state, one of m.ENTRIES; '' before that
  keeps_inner_state: bool = True  # the training loop hands it over each step
  given: int = 0  # incarnation that the coordinator of several shards gave it
  pace: m.Pace | None = None  # The syncer's last word on the run's progress.
  progress: m.Progress = m.Progress(0.0, 0.0)  # At the last boundary.
  # Its global step minus its own step, if it estimates the progress itself.
  global_offset: int | None = None
  anchor_tokens: int = 0  # Of the first fragment; see `messages.Broadcast`.
  rolled_back: bool = False  # The model has lost merges since `pace`.
  data: m.DataSet | None = None
  boundary_at: float = 0.0  # When the training loop last asked for a plan.
  stepped_at: float = 0.0  # When it was last told to take a step.
  makes_start: bool = False  # This and the next two are as in `messages.Hello`.
  state_size: m.StateSize | None = None
  sources: m.Sources | None = None
  source_keys: tuple[str, ...] = ()
  rejected: frozenset[int] = frozenset()  # See `messages.Report`.
  step_offset: int = (
    0  # In lock step, its own step count minus that of the run.
  )
  keeps_parameters: bool = (
    False  # Those of its checkpoint; see `data_parallel`.
  )
  repeat_until: int = -1  # The last of the steps that are already published.
  published: int = 0  # The steps that are in its anchor, in data parallelism.

  @property
  def is_at_end(self) -> bool:
    """Whether an island on a fixed schedule takes no further step."""
    if self.closing and self.settings.shares_budget:
      return True
    has_last_step = 0 <= self.stop_step <= self.boundary
    return self.draining or has_last_step or self._holds_token_budget

  @property
  def _holds_token_budget(self) -> bool:
    """Whether its anchor shows that the syncer is about to end a run in lock step."""
    settings = self.settings
    return (
      0 < settings.token_budget <= self.anchor_tokens
      and settings.repeats_lost_steps
      and settings.fragments == 1
      and not settings.shares_budget
    )

  @property
  def epochs(self) -> float:
    """The passes over its data that end the run, or 0."""
    return (self.pace or self.settings).epochs

  @property
  def is_quarantined(self) -> bool:
    """It has dropped what was refused, and waits for its next start."""
    return self.reverted >= self.starts > 0


class Checkpoint(NamedTuple):
  """What of the machine is saved with the arrays. Captures are not."""

  step: int
  tokens: int
  global_step: int
  versions: tuple[m.Version, ...]
  digests: tuple[str, ...]
  steps0: tuple[int, ...]
  tokens0: tuple[int, ...]
  island: int
  incarnation: int


def checkpoint(state: IslandState) -> Checkpoint:
  """The machine's part of a checkpoint, at a step boundary."""
  assert all(x.anchor is not None for x in state.held)
  global_step = state.global_step
  if state.settings.data_parallel:  # This is exact, and belongs to `step0`.
    ahead = max(0, state.repeat_until - state.held[0].step0)
    global_step = state.settings.first_step + state.published - ahead
  return Checkpoint(
    step=state.boundary,
    tokens=state.tokens,
    global_step=global_step,
    versions=tuple(x.anchor for x in state.held if x.anchor is not None),
    digests=tuple(x.digest for x in state.held),
    steps0=tuple(x.step0 for x in state.held),
    tokens0=tuple(x.tokens0 for x in state.held),
    island=state.island,
    incarnation=state.incarnation,
  )


def restored(settings: Settings, saved: Checkpoint, **own: Any) -> IslandState:
  """The state of an island back from its checkpoint; `own` goes to `initial`."""
  state = initial(
    settings,
    island=saved.island,
    step=saved.step,
    tokens=saved.tokens,
    has_inner_state=True,
    **own,
  )
  held = tuple(
    Held(anchor=version, digest=digest, step0=step0, tokens0=tokens0)
    for version, digest, step0, tokens0 in zip(
      saved.versions, saved.digests, saved.steps0, saved.tokens0, strict=True
    )
  )
  global_step = saved.global_step
  if settings.data_parallel:
    global_step += saved.step - saved.steps0[0]
    state = state._replace(due=saved.steps0[0] + settings.stride)
  return state._replace(held=held, saved_global_step=global_step)


def initial(
  settings: Settings,
  *,
  nonce: str,
  role: str = m.ISLAND,
  island: int = -1,
  step: int = 0,
  tokens: int = 0,
  has_inner_state: bool = False,
  seeds_state: bool = False,
  samples_per_step: int = 0,
  borrows: bool = False,
  keeps_inner_state: bool = True,
  data: m.DataSet | None = None,
  makes_start: bool = False,
  state_size: m.StateSize | None = None,
  sources: m.Sources | None = None,
  source_keys: tuple[str, ...] = (),
) -> IslandState:
  """The state before anything has happened."""
  return IslandState(
    settings=settings,
    role=role,
    wanted=island,
    nonce=nonce,
    has_inner_state=has_inner_state,
    seeds_state=seeds_state,
    held=(Held(step0=step, tokens0=tokens),) * settings.fragments,
    boundary=step,
    tokens=tokens,
    tokens_before=tokens,
    step=step,
    step_tokens=tokens,
    samples_per_step=samples_per_step,
    borrows=borrows,
    keeps_inner_state=keeps_inner_state,
    makes_start=makes_start,
    state_size=state_size,
    sources=sources,
    source_keys=source_keys,
    data=data,
  )
