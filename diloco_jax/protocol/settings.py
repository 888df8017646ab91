"""The settings that both machines read, and the one table of limits."""

import dataclasses

from diloco_jax.protocol.immutable import added

OVERWRITE = 'overwrite'
BLEND = 'blend'
REBASE = 'rebase'
ADOPTIONS = (OVERWRITE, BLEND, REBASE)

FREE = 'free'  # rounds open by credits, nobody waits
LOCK_STEP = 'lock_step'  # every island waits for every slot
EACH = 'each'  # every round is one island's own
MODES = (FREE, LOCK_STEP, EACH)

# When a run in free mode stops training.
STOP_ROUNDS = 'rounds'  # After steps / n rounds, however long they take.
STOP_STEPS = 'steps'  # After steps x islands inner steps of all islands.
STOPS = (STOP_ROUNDS, STOP_STEPS)

LEASE_STEPS = 3  # that an island may at least take to finish one


@dataclasses.dataclass(frozen=True, slots=True)
class Limits:
  """Every timeout, lease, limit and factor of the protocol, with defaults."""

  lease_s: float = 15.0  # membership lapses this long after the last progress
  abandon_s: float = 120.0  # after a lapse: others read the island's samples
  compiling_s: float = 600.0  # longest declared compile
  restoring_s: float = 600.0
  saving_s: float = 120.0
  evaluating_s: float = 300.0
  report_every_s: float = 1.0  # an island that does not step reports this often
  start_timeout_s: float = 300.0  # first start waits for all islands this long
  resend_floor_s: float = 2.0  # pulls and broadcasts are repeated after
  resend_steps: float = 8.0  # ... max(floor, this many mean step times)
  quorum_timeout_floor_s: float = 10.0
  quorum_timeout_steps: float = 10.0  # x in max(floor, x * slowest step time)
  drain_timeout_s: float = 60.0  # at the end of a run
  leave_s: float = 20.0  # islands have to leave after `finished`
  alone_s: float = 600.0  # without a syncer, when all steps are made
  hello_retry_s: float = 2.0
  tick_s: float = 0.5  # leases and resends are looked at this often
  standstill_s: float = 5.0  # without a tick: the syncer itself was away
  active_steps: float = 3.0  # an island reported within so many of its steps
  winsor_factor: float = 2.0  # a step time counts at most this times the median
  estimate_decay: float = 0.5  # weight of the newest in moving averages
  norm_window: int = 16  # norms remembered per fragment
  norm_window_min: int = 8  # ... before an outlier is refused
  norm_factor_max: float = 20.0  # a norm is an outlier beyond factor * median
  offences_max: int = 3  # consecutive refusals before quarantine
  quarantine_s: float = 60.0
  islands_max: int = 1024
  evaluators_max: int = 64
  snapshot_every_s: float = 0.0  # of the syncer; 0: none
  checkpoint_every_s: float = 0.0  # of an island; 0: none
  checkpoint_age_periods: float = 20.0  # an older one is not worth restoring
  momentum_merges_max: int = 2  # a snapshot's b is taken this far behind
  history_max: int = 64  # versions of a fragment that recovery considers
  recovery_leases_max: float = 3.0  # that a recovery waits for newcomers
  answer_s: float = 5.0  # an anchor's value that was asked for
  donation_s: float = 30.0  # an inner state that was asked for
  donation_params_max: int = 2 * 10**9  # of a model; larger: none
  donors_max: int = 3  # tried for one newcomer; 0: nobody is asked
  past_max: int = 256  # ended incarnations whose books are kept open


@dataclasses.dataclass(frozen=True, slots=True)
class Settings:
  """The protocol's view of a run's configuration."""

  islands: int
  sizes: tuple[int, ...]  # parameters in each fragment
  fingerprint: str
  config_hash: str
  period: int  # H
  overlap: int  # τ
  steps: int  # global steps
  quorum: int = 1  # K; 0: all live islands
  mode: str = FREE
  adopt: str = REBASE
  grace_gamma: float = 0.8
  grace_steps_min: float = 0.0  # also where a round is late already
  grace_steps_max: float = 1.0  # 0: no grace window
  staleness_max: int = -1  # versions; -1: off
  staleness_power: float = 0.0  # of 1 / (1 + versions), a factor of Δ
  dylu_min: int = 0  # EACH: least inner steps of a slow island; 0: all n
  token_budget: int = -1  # merged tokens; -1: none
  rewarm_steps: int = 0  # for a newcomer without moments
  islands_max: int = 0  # 0: as many as `islands`
  shards: int = 1  # syncers that share the fragments, see `shards`
  shard: int = 0  # the one that these settings are of; 0: the coordinator
  limits: Limits = Limits()
  # Free mode: the rounds in flight and the grace window follow measured times.
  adaptive_overlap: bool = added(False)
  adaptive_grace: bool = added(False)
  stop: str = added(STOP_ROUNDS)
  # Share of the time for checkpoints and for snapshots; 0: fixed intervals.
  checkpoint_share: float = added(0.0)

  @property
  def fragments(self) -> int:
    """P."""
    return len(self.sizes)

  @property
  def lanes(self) -> int:
    """Places for islands, each with a lane of the samples."""
    return max(self.islands_max, self.islands)

  @property
  def stride(self) -> int:
    """n = H/P, inner steps between rounds."""
    return self.period // len(self.sizes)

  @property
  def stops_by_steps(self) -> bool:
    """Whether the islands' inner steps together end the run."""
    return self.stop == STOP_STEPS and self.mode == FREE

  @property
  def budget(self) -> int:
    """Inner steps of all islands together."""
    return self.steps * self.islands

  @property
  def is_adaptive(self) -> bool:
    """Whether any time of a round follows measurements."""
    return self.adaptive_overlap or self.adaptive_grace

  @property
  def rounds_max(self) -> int:
    """The most rounds that are ever in flight; in mode `each`, per island."""
    return self.fragments if self.adaptive_overlap else max(1, self.overlap)

  @property
  def first_stride(self) -> int:
    """Inner steps from a start to the first round: shards take turns."""
    return self.stride * (self.shard + 1) // self.shards

  def __post_init__(self) -> None:
    assert self.mode in MODES, self.mode
    assert self.adopt in ADOPTIONS, self.adopt
    assert self.sizes and self.period % len(self.sizes) == 0
    assert self.overlap >= 0 and self.steps >= 1 and self.islands >= 1
    if self.mode != FREE:
      assert self.overlap < self.period
    assert not self.dylu_min or self.mode == EACH
    assert 0 <= self.shard < self.shards
    assert self.stop in STOPS, self.stop
    assert self.mode == FREE or not self.is_adaptive
    assert 0 <= self.checkpoint_share <= 1, self.checkpoint_share
