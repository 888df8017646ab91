"""All safety checkers, as one observer of a world.

Each says in its docstring what it holds. They keep books of their own
(`books`, `round_book`) from what they see the machines do.
"""

from diloco_jax.protocol.settings import Settings
from diloco_jax.runtimes.virtual.engine.observer import Checker
from diloco_jax.runtimes.virtual.engine.observer import Watch
from diloco_jax.simulation.checks import bounds
from diloco_jax.simulation.checks import budget
from diloco_jax.simulation.checks import columns
from diloco_jax.simulation.checks import outliers
from diloco_jax.simulation.checks import pooling
from diloco_jax.simulation.checks import rounds
from diloco_jax.simulation.checks import samples
from diloco_jax.simulation.checks import versions
from diloco_jax.simulation.checks import work
from diloco_jax.simulation.checks.coverage import Coverage
from diloco_jax.simulation.checks.coverage import Tally
from diloco_jax.simulation.checks.round_history import RoundBook
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.work import WorkChecker

# These look at an action before the books know of it.
EARLY: tuple[type[WorkChecker], ...] = (
  *rounds.EARLY, *versions.EARLY, bounds.Bounds,
)  # fmt: skip
CHECKERS: tuple[type[WorkChecker], ...] = (
  *work.CHECKERS, *samples.CHECKERS, *rounds.CHECKERS,
  *versions.CHECKERS, *budget.CHECKERS, *pooling.CHECKERS,
  outliers.OutliersAreRejected,
  outliers.SharedRisesAreAccepted,
  columns.ColumnsEqualAScan,
)  # fmt: skip


class Checkers(Watch):
  """The observer. Raises CheckFailure at the first thing that is wrong."""

  def __init__(
    self, settings: Settings, *more: Checker, tally: Tally | None = None
  ):
    self.books = Books(settings)
    self.rounds = RoundBook(settings)
    made = {
      cls: cls(settings, self.books, self.rounds) for cls in EARLY + CHECKERS
    }
    self.coverage = Coverage(self.rounds, tally)
    super().__init__(
      [
        *(made[x] for x in EARLY),
        self.books,
        self.rounds,
        *(made[x] for x in CHECKERS),
        *more,
        self.coverage,
      ]
    )
