"""Makes a failing scenario smaller, as long as it fails in the same way."""

from collections.abc import Callable, Iterator
import dataclasses

from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.simulation import swarm

Fails = Callable[[Scenario], bool]
TRIES = 300  # At most so many scenarios are run.


def shrink(scenario: Scenario, fails: Fails) -> Scenario:
  """The smallest scenario found that still fails.

  Args:
    scenario: fails.
    fails: whether a scenario fails as the first one did.
  """
  left = TRIES
  smaller = True
  while smaller and left > 0:
    smaller = False
    for candidate in _smaller(scenario):
      if left <= 0:
        break
      left -= 1
      if fails(candidate):
        scenario, smaller = candidate, True
        break
  return scenario


def _smaller(scenario: Scenario) -> Iterator[Scenario]:
  """Candidates, those that take away most first."""
  yield from _fewer_faults(scenario)
  yield from _fewer_islands(scenario)
  yield from _fewer_fragments(scenario)
  settings = scenario.settings
  for share in (0.3, 0.6, 0.9):
    steps = max(settings.period, int(settings.steps * share))
    if steps < settings.steps:
      yield swarm.resized(scenario, steps=steps)
  yield from _calmer(scenario)


def _fewer_faults(scenario: Scenario) -> Iterator[Scenario]:
  faults = scenario.faults
  size = len(faults)
  while size > 1:
    size = (size + 1) // 2
    for begin in range(0, len(faults), size):
      kept = faults[:begin] + faults[begin + size :]
      yield dataclasses.replace(scenario, faults=kept)
  if len(faults) == 1:
    yield dataclasses.replace(scenario, faults=())


def _fewer_islands(scenario: Scenario) -> Iterator[Scenario]:
  islands = scenario.settings.islands
  for count in sorted({1, islands // 2, islands - 1} - {0, islands}):
    quorum = min(scenario.settings.quorum, count)
    yield swarm.resized(scenario, islands=count, quorum=quorum)


def _fewer_fragments(scenario: Scenario) -> Iterator[Scenario]:
  settings = scenario.settings
  for count in sorted({1, settings.fragments // 2} - {0, settings.fragments}):
    period = settings.stride * count
    overlap = min(settings.overlap, period - 1)
    yield swarm.resized(
      scenario, sizes=settings.sizes[:count], period=period, overlap=overlap
    )


def _calmer(scenario: Scenario) -> Iterator[Scenario]:
  """Without what is not needed for the failure."""
  for candidate in (
    dataclasses.replace(scenario, jitter=False),
    swarm.with_compute(scenario, step_cv=0.0),
    swarm.with_compute(scenario, speeds=()),
    swarm.with_compute(scenario, lag_s=0.0),
    swarm.with_compute(scenario, ahead=0, one_worker=False),
    swarm.with_network(scenario, latency_cv=0.0),
    swarm.with_network(scenario, bandwidth=0.0),
    swarm.with_network(scenario, streams=True),
  ):
    if candidate != scenario:
      yield candidate
