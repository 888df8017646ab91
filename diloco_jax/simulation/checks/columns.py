"""Checks the syncer's cached answers about all islands."""

from diloco_jax.protocol.syncer import columns
from diloco_jax.runtimes.virtual.engine.observer import Moment
from diloco_jax.simulation.checks.work import WorkChecker


class ColumnsEqualAScan(WorkChecker):
  """Every value that the syncer has cached equals a scan of all islands."""

  def syncer_ends(self, at: Moment) -> None:
    old, new = at.old.islands, at.new.islands
    if not isinstance(new, columns.Islands):
      return
    differing = {k for k, x in new.items() if old.get(k) is not x}
    if missed := differing.difference(columns.changed(old, new)):
      self.fail(f'the changes of islands {sorted(missed)} were not noted')
    for of, kept in new.columns.items():
      # Updating the stale values here would hide a fault in their tracking.
      values = {
        k: kept.values[k] if k in kept.stale else of(new[k], *kept.given)
        for k in sorted(new)
      }
      scan = columns.Column(values, kept.given)
      is_same = (kept.groups, kept.total) == (scan.groups, scan.total)
      if not is_same or list(kept.values.items()) != list(values.items()):
        self.fail(f'{of.__name__} is cached as {kept.values}, but is {values}')
