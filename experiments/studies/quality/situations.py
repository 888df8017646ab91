"""The situations that every change to weights, pacing or guards must pass."""

from collections.abc import Mapping
from typing import NamedTuple

from diloco_jax.chaos import plan

STEP_S = 10.0
LARGE = 1600  # Rows, which make 200 steps.
FIFTH_S = 400.0  # Of a run.
A, B, C = 1, 2, 3  # The kinds of text.

# What is asked of a situation; run.py defines the thresholds.
NO_HARM = 'no harm'
NEAR_POOLED = 'near pooled'
KEEPS_GAIN = 'keeps gain'
NAMED = 'named'


class Situation(NamedTuple):
  """Sites, each with a kind of text and its rows, and what happens to them."""

  criterion: str
  sites: tuple[tuple[int, int], ...]
  period: int = 8
  pretrained: bool = False
  settings: Mapping[str, object] = {}
  speeds: tuple[float, ...] = ()  # Of islands that share the only site.
  fault: plan.Fault | None = None
  noisy: int | None = None  # This island adds noise from the middle of the run.


ALIKE = ((A, LARGE), *[(A, 80)] * 4)
UNLIKE = ((A, LARGE), (B, LARGE), (C, 160))
TWO = ((A, LARGE), (C, 320))
MUON = {'inner.optimizer': 'muon', 'sync.merge': 'mean'}
MOMENTUM = {'outer.lr': 0.7, 'outer.momentum': 0.9}


def _outage(island: int) -> plan.Fault:
  return plan.Fault(FIFTH_S, plan.CRASH_ISLAND, island, FIFTH_S)


def _late(island: int) -> plan.Fault:
  return plan.Fault(0.0, plan.JOIN_LATE, island, FIFTH_S)


SITUATIONS = {
  'Four small sites, H = 8': Situation(NO_HARM, ALIKE),
  'Four small sites, H = 24': Situation(NO_HARM, ALIKE, 24),
  'Four small sites, H = 24, from a checkpoint': Situation(
    NO_HARM, ALIKE, 24, True
  ),
  'Twenty small sites': Situation(NO_HARM, ((A, LARGE), *[(A, 80)] * 20), 24),
  'Four small sites, Muon with the mean': Situation(
    NO_HARM, ALIKE, 24, settings=MUON
  ),
  'Four small sites, outer momentum 0.9': Situation(
    NO_HARM, ALIKE, settings=MOMENTUM
  ),
  'Three kinds, H = 8': Situation(NEAR_POOLED, UNLIKE),
  'Three kinds, H = 8, from a checkpoint': Situation(
    NEAR_POOLED, UNLIKE, 8, True
  ),
  'Three kinds, H = 24, from a checkpoint': Situation(
    NEAR_POOLED, UNLIKE, 24, True
  ),
  'Outage of the large site': Situation(KEEPS_GAIN, TWO, fault=_outage(0)),
  'Outage of the small site': Situation(KEEPS_GAIN, TWO, fault=_outage(1)),
  'Outage of one of two large sites': Situation(
    KEEPS_GAIN, UNLIKE, 8, True, fault=_outage(1)
  ),
  'Outage during the warm-up': Situation(
    KEEPS_GAIN,
    ((A, 3200),),
    4,
    settings={'inner.warmup_steps': 100},
    speeds=(1, 1, 1),
    fault=plan.Fault(180.0, plan.CRASH_ISLAND, 1, 900.0),
  ),
  'Late start of the large site': Situation(KEEPS_GAIN, TWO, fault=_late(0)),
  'Late start of the small site': Situation(KEEPS_GAIN, TWO, fault=_late(1)),
  'Noise from the large site': Situation(NAMED, TWO, noisy=0),
  'Noise from the small site': Situation(NAMED, TWO, noisy=1),
}
