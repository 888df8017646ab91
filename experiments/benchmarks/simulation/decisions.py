"""Shows that a change to the syncer's structure changes neither decisions nor speed.

  PYTHONPATH=CHECKOUT python experiments/benchmarks/simulation/decisions.py --seeds=500
  PYTHONPATH=CHECKOUT python experiments/benchmarks/simulation/decisions.py --islands=100

The first prints a digest of all actions of the syncer for each seed, so that `diff`
compares two checkouts. The second prints the syncer's CPU time per event.
"""

import argparse
import dataclasses
import hashlib
import itertools
import time
from unittest import mock

from diloco_jax.protocol import actions as a
from diloco_jax.protocol.syncer import machine
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation import swarm

Reaction = tuple[machine.State, tuple[a.Action, ...]]
_react = machine.react


def digest(scenario: Scenario) -> str:
  found = hashlib.sha256()

  def react(state: machine.State, event: a.Event) -> Reaction:
    state, actions = _react(state, event)
    found.update(repr(actions).encode())
    return state, actions

  with mock.patch.object(machine, 'react', react):
    World(scenario, ()).run_to_end()
  return found.hexdigest()[:16]


def time_per_event_s(islands: int) -> float:
  """Replays a run without faults three times, and takes each event's least time."""
  drawn = (swarm.draw(k, default_share=1).settings for k in itertools.count())
  settings = dataclasses.replace(
    next(x for x in drawn if x.pools),
    islands=islands, sizes=(100,) * 4, period=8, steps=24, epochs=0.0, token_budget=-1,
  )  # fmt: skip
  with mock.patch.object(machine, 'react', wraps=_react) as react:
    World(Scenario(0, settings, borrows=True), ()).run_to_end()
  calls = [x.args for x in react.call_args_list]

  def replay() -> list[float]:
    state, times = calls[0][0], []
    for _, event in calls:
      began = time.process_time()
      state, _ = _react(state, event)
      times.append(time.process_time() - began)
    return times

  return sum(map(min, *(replay() for _ in range(3)))) / len(calls)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--seeds', type=int, default=0)
  parser.add_argument('--islands', type=int, default=0)
  args = parser.parse_args()
  for scenario in map(swarm.draw, range(args.seeds)):
    print(scenario.seed, scenario.settings.mode, digest(scenario), flush=True)
  if args.islands:
    print(f'{1e6 * time_per_event_s(args.islands):.0f} microseconds per event')


if __name__ == '__main__':
  main()
