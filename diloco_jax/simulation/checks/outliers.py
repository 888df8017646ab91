"""The checker for the guard's rejection of very large updates."""

import collections

from diloco_jax.protocol import actions as a
from diloco_jax.protocol.settings import LASTING_GUARD
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.simulation.checks.round_history import RoundBook
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.work import WorkChecker
from diloco_jax.simulation.observer import Moment

# The guard allows for at most 1e4. The rest is for the estimated growth of an
# absent island's updates.
_FACTOR_PER_STEP = 1e5


class OutliersAreRejected(WorkChecker):
  """After the first updates, none is accepted that dwarfs all earlier ones."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    # The largest accepted norm of each fragment. Restarts do not reset it.
    self._largest: dict[int, float] = collections.defaultdict(float)

  def syncer_sees_inspected(self, at: Moment, event: a.Inspected) -> None:
    settings, rnd = self.settings, at.old.rounds.get(event.round)
    if settings.revision < LASTING_GUARD or not settings.guards or rnd is None:
      return
    member = next((x for x in rnd.members if x.island == event.island), None)
    if member is None or member.status != s.INSPECTING:
      return
    if at.new.refusals != at.old.refusals:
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
