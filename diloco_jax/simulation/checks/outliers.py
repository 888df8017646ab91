"""The checkers for the guard's rejection of very large updates."""

import collections
from collections.abc import Mapping

from diloco_jax.protocol import actions as a
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.observer import Moment
from diloco_jax.simulation.checks.round_history import RoundBook
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.work import WorkChecker

# The guard allows for at most 1e4. The rest is for the estimated growth of an
# absent island's updates.
_FACTOR_PER_STEP = 1e5
_RESETS_MAX = 4
_LONE_STEPS_MAX = 300
_LONE_PERIODS_MAX = 12


class OutliersAreRejected(WorkChecker):
  """After the first updates, none is accepted that dwarfs all earlier ones.

  The exception is a norm that every live island has sent since a quarantine.
  """

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    # The largest accepted norm of each fragment. Restarts do not reset it.
    self._largest: dict[int, float] = collections.defaultdict(float)
    # For each island that has been quarantined, its largest norms since then.
    self._repeated: dict[int, dict[int, float]] = {}

  def syncer_notes_quarantined(
    self, at: Moment, note: Mapping[str, int]
  ) -> None:
    del at
    self._repeated.setdefault(note['island'], {})

  def _allow_repeats(
    self, at: Moment, event: a.Inspected, fragment: int
  ) -> None:
    if (own := self._repeated.get(event.island)) is None:
      return
    own[fragment] = max(own.get(fragment, 0.0), event.norm)
    norms = [
      self._repeated.get(k, {}).get(fragment, 0.0)
      for k, x in at.old.islands.items()
      if x.status == s.LIVE and not x.is_evaluator
    ]
    shared = min(norms, default=0.0)
    self._largest[fragment] = max(self._largest[fragment], shared)

  def syncer_sees_inspected(self, at: Moment, event: a.Inspected) -> None:
    settings, rnd = self.settings, at.old.rounds.get(event.round)
    if not settings.guards or rnd is None:
      return
    member = next((x for x in rnd.members if x.island == event.island), None)
    if member is None or member.status != s.INSPECTING:
      return
    self._allow_repeats(at, event, rnd.fragment)
    if at.new.counts.refusals != at.old.counts.refusals:
      return
    largest = self._largest[rnd.fragment]
    self._largest[rnd.fragment] = max(largest, event.norm)
    first_steps = settings.limits.norm_window_min * settings.period
    if at.old.fragments[rnd.fragment].steps < first_steps or not largest:
      return
    if event.norm > _FACTOR_PER_STEP * member.contribution.c_steps * largest:
      self.fail(
        f'an update of island {event.island} with the norm {event.norm:.3g} is '
        f'accepted, although none had more than {largest:.3g}'
      )


class SharedRisesAreAccepted(WorkChecker):
  """Islands are not all reset again and again without a merge.

  That holds if their losses fall. A lone island without a loss may need more steps.
  """

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    # By island and incarnation, since the syncer's last merge or start.
    self._resets: collections.Counter[tuple[int, int]] = collections.Counter()
    self._since = (0, 0)
    # Also since then, the step of each one's first reset without a loss or a peer.
    self._first_steps: dict[tuple[int, int], int] = {}

  def syncer_notes_quarantined(
    self, at: Moment, note: Mapping[str, int]
  ) -> None:
    state = at.new
    if self._since != (state.incarnation, state.merges):
      self._since = state.incarnation, state.merges
      self._resets.clear()
      self._first_steps.clear()
    island = state.islands[note['island']]
    health = island.health
    is_alone = self.settings.indices == 1
    if is_alone and health.losses is None and health.refusal == 'outlier':
      key = island.id, island.incarnation
      first_step = self._first_steps.setdefault(key, island.report.step)
      steps = island.report.step - first_step
      if steps > _LONE_STEPS_MAX + _LONE_PERIODS_MAX * self.settings.period:
        self.fail(f'the only island has been reset for {steps} steps')
    learns = health.losses and health.losses.mean <= health.losses.first
    if learns and health.refusal == 'outlier':
      self._resets[note['island'], note['incarnation']] += 1
    fewest = min(
      self._resets[x.id, x.incarnation]
      for x in state.islands.values()
      if x.status in (s.LIVE, s.QUARANTINED) and not x.is_evaluator
    )
    if fewest > _RESETS_MAX:
      self.fail(f'every island was reset {fewest} times, and none is accepted')
