"""When a process that ended is started again. No clock, no process: counts."""

from typing import NamedTuple

from diloco_jax.config.schema import RestartOptions

RETRY_S = 180.0  # Between the attempts that follow the quick restarts.
_DOUBLINGS_MAX = 100  # A float overflows after 1,023.


class Planned(NamedTuple):
  """What is to be done after a death."""

  deaths: int  # in a row
  at_s: float | None  # start again then; None: given up


class Restarts:
  """The deaths of one place (the syncer's, or island k's) in a run."""

  def __init__(self, options: RestartOptions):
    self._options = options
    self._deaths = 0
    self._works_s: float | None = None  # since when the present process works

  def started(self) -> None:
    """A new process: it has not shown yet that it can work."""
    self._works_s = None

  def works(self, now: float) -> None:
    """It does what it is there for: from now on it behaves well."""
    if self._works_s is None:
      self._works_s = now

  def died(self, now: float) -> Planned:
    """The process in this place has ended before the run was over."""
    options = self._options
    if self._works_s is not None and now - self._works_s >= options.forgive_s:
      self._deaths = 0
    self._deaths += 1
    over = 0 < options.tries_max < self._deaths
    if over or not options.enabled:
      return Planned(self._deaths, None)
    wait = options.backoff_first_s * 2.0 ** min(
      self._deaths - 1, _DOUBLINGS_MAX
    )
    return Planned(self._deaths, now + min(wait, options.backoff_max_s))
