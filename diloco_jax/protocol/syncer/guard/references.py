"""The norms with which the guard compares an update.

An island's *peak* is its largest update of a fragment that has kept its full weight.
Peaks never fall, so converged peers and a decayed learning rate tighten no limit. A
merge logs the peaks that it has raised, so that a restarted syncer has those of the
versions that it restores. An island's *recent* norm is a moving average, and only
serves a warning.
"""

from collections.abc import Mapping
import math
import statistics

from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.turn import Turn

RECENT_DECAY = 0.25
_PRESENT = (s.LIVE, s.QUARANTINED)
Peaks = Mapping[int, s.Peak]  # By island.


def scaled(peak: s.Peak, steps: int) -> float:
  """Returns the norm that an update could have had with this many steps."""
  return peak.norm * max(1.0, steps / peak.steps)


def update_of(member: s.Member) -> s.Peak:
  assert member.contribution is not None
  return s.Peak(member.norm, member.contribution.c_steps)


def averaged(recent: s.Peak, member: s.Member) -> s.Peak:
  """Returns the moving average of the norm, for the steps of the new update."""
  update = update_of(member)
  old = recent.norm * math.sqrt(update.steps / recent.steps)
  norm = schedule.moving(old or None, update.norm, RECENT_DECAY)
  return s.Peak(norm, update.steps, recent.merges + 1)


def inherit_peaks(turn: Turn, rnd: s.Round) -> None:
  """Gives each new island the typical peak of the islands with its data.

  It may have joined at a low learning rate, and would then be a low reference.
  """
  peaks = turn.fragments[rnd.fragment].peaks
  inherited = {}
  for new in (x.island for x in rnd.contributed if x.island not in peaks):
    alike = sorted(peaks[k] for k in peaks if data_sets.are_alike(turn, new, k))
    if alike:
      inherited[new] = alike[(len(alike) - 1) // 2]._replace(merges=0)
  if inherited:
    turn.fragment(rnd.fragment, peaks={**peaks, **inherited})


def typical_growth(
  turn: Turn, before: Mapping[int, s.Peak], after: Mapping[int, s.Peak]
) -> float:
  """Returns the factor by which the median peak of present islands has grown.

  The product of these factors is the growth of that median, however many merges
  it took. A first update says nothing of growth, because it may cover a single
  step at a learning rate near zero.
  """
  present = [
    k
    for k, x in before.items()
    if turn.islands[k].status in _PRESENT and x.norm and x.merges != 1
  ]
  if not present:
    return 1.0
  old = statistics.median_high(before[k].norm for k in present)
  return statistics.median_high(after[k].norm for k in present) / old


def age(turn: Turn, fragment: int, before: Peaks, growth: float) -> None:
  """Updates the norms of absent islands, which may miss a rising learning rate.

  Their recent norms expire, and their peaks grow as those of the others have.
  """
  peaks = dict(turn.fragments[fragment].peaks)
  recent = dict(turn.fragments[fragment].recent)
  for k, old in before.items():
    if turn.islands[k].status not in _PRESENT:
      peaks[k] = max(peaks[k], old._replace(norm=growth * old.norm))
      recent.pop(k, None)
  turn.fragment(fragment, peaks=peaks, recent=recent)


def log(turn: Turn, rnd: s.Round, before: Peaks) -> s.Round:
  """Gives a round the peaks that it has raised, for its line in the event log."""
  peaks = turn.fragments[rnd.fragment].peaks
  raised = tuple(
    (k, x.norm, x.steps)
    for k, x in peaks.items()
    if x.norm > before.get(k, s.Peak()).norm
  )
  return turn.round(rnd.id, peaks=raised)
