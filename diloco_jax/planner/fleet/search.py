"""Which setting is the cheapest that does what is asked for."""

from collections.abc import Iterator
import dataclasses
import itertools
import math

from diloco_jax.planner.fleet import model
from diloco_jax.planner.fleet.settings import BITS
from diloco_jax.planner.fleet.settings import Fleet
from diloco_jax.planner.fleet.settings import Job
from diloco_jax.planner.fleet.settings import Link
from diloco_jax.planner.fleet.settings import Method
from diloco_jax.planner.fleet.timelines import Timeline

# A longer period, a codec of fewer bits and more islands cost loss, which this
# model knows nothing of: they are taken where they save more than this share.
WORTH = 0.01
# A merge should find its quorum for this share of the time.
QUORATE = 0.99
SECONDS = 3600.0


@dataclasses.dataclass(frozen=True)
class Search:
  """What is wanted, and what may be chosen."""

  goodput: float = 0.85  # at least
  gbit_s: float = 10.0  # each way of an island's link, at most; 0: any
  islands: tuple[int, ...] = (2, 4, 8, 16)
  periods: tuple[int, ...] = (24, 48, 96)  # H, inner steps
  overlaps: tuple[int, ...] = (1, 2, 4)  # τ, inner steps
  codecs: tuple[str, ...] = ('bf16', 'int4')
  chip_hour_price: float = 2.0  # in any currency
  gb_price: float = 0.01  # of traffic, each way of each island's link


@dataclasses.dataclass(frozen=True)
class Choice:
  """One setting with what it gives."""

  islands: int
  method: Method
  outcome: model.Outcome
  price: float  # of an hour of undisturbed work of one chip
  keeps_period: bool  # the links are fast enough for H

  def reaches(self, search: Search) -> bool:
    return self.keeps_period and self.outcome.goodput >= search.goodput

  @property
  def harm(self) -> tuple[float, ...]:
    """What costs loss, the worst first; less is better."""
    method = self.method
    return self.islands, method.period, -BITS[method.codec], method.overlap


def price(fleet: Fleet, search: Search, outcome: model.Outcome) -> float:
  """Of an hour of undisturbed work of one chip, traffic included."""
  gb = 2 * fleet.islands * outcome.gbit_s / 8 * SECONDS
  paid = fleet.chips * search.chip_hour_price + gb * search.gb_price
  return paid / (fleet.chips * outcome.goodput) if outcome.goodput else math.inf


def methods(method: Method, search: Search) -> Iterator[Method]:
  """All settings of a method that may be chosen. P must divide H."""
  for period, overlap, codec in itertools.product(
    search.periods, search.overlaps, search.codecs
  ):
    yield dataclasses.replace(
      method,
      period=period,
      fragments=math.gcd(period, method.fragments),
      overlap=overlap,
      codec=codec,
    )


def largest_quorum(timelines: tuple[Timeline, ...], horizon_s: float) -> int:
  """The most islands that are there together for nearly all of the time."""
  found = 1
  while found < len(timelines) and (
    model.presence(timelines, found + 1, horizon_s)[0] >= QUORATE
  ):
    found += 1
  return found


def choices(
  fleet: Fleet, job: Job, method: Method, link: Link, search: Search,
  *, horizon_s: float, seed: int = 0,
) -> list[Choice]:  # fmt: skip
  """Every setting that may be chosen; K is the largest that is met."""
  if search.gbit_s:
    link = dataclasses.replace(
      link, gbit_s=min(link.gbit_s or math.inf, search.gbit_s)
    )
  found = []
  for islands in (x for x in search.islands if x <= fleet.chips):
    split = dataclasses.replace(fleet, islands=islands)
    there = model.draw(split, job, horizon_s, seed)
    quorum = largest_quorum(there, horizon_s)
    for setting in methods(method, search):
      chosen = dataclasses.replace(
        setting, quorum=0 if setting.lock_step else quorum
      )
      outcome = model.outcome(split, job, chosen, link, there, horizon_s, seed)
      found.append(
        Choice(
          islands, chosen, outcome, price(split, search, outcome),
          outcome.period <= chosen.period,
        )
      )  # fmt: skip
  return found


def best(found: list[Choice], search: Search) -> Choice | None:
  """The cheapest that does it; of those that cost about as much, the one
  that should cost least loss. None where nothing does it.
  """
  good = [x for x in found if x.reaches(search)]
  if not good:
    return None
  least = min(x.price for x in good)
  return min(
    (x for x in good if x.price <= least * (1 + WORTH)), key=lambda x: x.harm
  )


def least_overlap(found: list[Choice]) -> list[Choice]:
  """Of settings that differ in τ only, the first that keeps its period."""
  alike: dict[tuple[int, int, str], list[Choice]] = {}
  for choice in found:
    key = (choice.islands, choice.method.period, choice.method.codec)
    alike.setdefault(key, []).append(choice)
  return [
    min(group, key=lambda x: (not x.keeps_period, x.method.overlap))
    for group in alike.values()
  ]
