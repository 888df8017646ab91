"""The loop that all launchers share."""

import dataclasses
import time

import pytest

from diloco_jax.runtimes.processes import supervision
from diloco_jax.runtimes.processes.supervision import Outcome


@dataclasses.dataclass
class Run:
  """Takes one second per check, and changes its attributes at given times."""

  changes: dict
  now: int = 0
  over: bool = False
  has_lost_a_syncer: bool = False
  has_islands: bool = True
  is_stopped: bool = False

  def attend(self):
    vars(self).update(self.changes.get(self.now, {}))

  def wait(self):
    self.now += 1


GONE, BACK = {'has_islands': False}, {'has_islands': True}


@pytest.mark.parametrize(
  ('changes', 'outcome', 'at'),
  [
    ({3: {'over': True}}, Outcome.COMPLETE, 3),
    ({3: {'has_lost_a_syncer': True}}, Outcome.SYNCER_LOST, 3),
    ({3: {'is_stopped': True}}, Outcome.STOPPED, 3),
    ({3: GONE}, Outcome.NO_ISLANDS, 7),
    ({3: GONE, 6: BACK, 8: GONE}, Outcome.NO_ISLANDS, 12),
    ({3: GONE, 6: {'over': True}}, Outcome.COMPLETE, 6),
  ],
)
def test_why_and_when_it_ends(changes, outcome, at, monkeypatch):
  run = Run(changes)
  monkeypatch.setattr(time, 'monotonic', lambda: run.now)
  found = supervision.supervise(
    run, alone_s=5, should_stop=lambda: run.is_stopped
  )
  assert (found, run.now) == (outcome, at)
