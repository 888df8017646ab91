"""Faults for real runs: what a launcher can do to its own processes and links.

The vocabulary is that of `plan`, with one kind more. A plan file is Python
with `get_plan(islands, seed) -> RunPlan`.
"""

from collections.abc import Mapping, Sequence
import pathlib
import random
import runpy
import sys
from typing import Any, NamedTuple

from diloco_jax.chaos import plan
from diloco_jax.chaos import trace_file
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

BANDWIDTH = 'bandwidth'
# Kind -> what a launcher does. `at` counts from the first joined island on.
KINDS = {
  plan.CRASH_ISLAND: 'SIGKILL',
  plan.CRASH_SYNCER: 'SIGKILL',
  plan.LEAVE: 'SIGTERM, as before a preemption',
  plan.PAUSE: 'SIGSTOP, and SIGCONT after `lasts`',
  plan.STRAGGLER: 'stopped for all but one `count`-th of the time',
  plan.PARTITION: 'no byte passes its link for `lasts`',
  plan.DELAY: 'everything is `count` ms later for `lasts`',
  BANDWIDTH: 'its link carries `count` KiB/s each way for `lasts`',
  plan.CORRUPT: 'one bit of each of the next `count` pieces of its stream',
  plan.BAD_CONTRIBUTION: 'its next `count` contributions are NaN',
  plan.DISK_FULL: 'no file of the process can grow for `lasts`',
}
# Of these, an island alone is the target.
_ISLANDS_ONLY = tuple(
  kind
  for kind in (*KINDS, plan.JOIN_LATE)
  if kind not in (plan.CRASH_SYNCER, plan.PAUSE, plan.DISK_FULL)
)


class Criteria(NamedTuple):
  """What a run under faults must reach; None: not asked for."""

  goodput_of_bound: float | None = None  # of 1 - restart_s kills / (M elapsed)
  live: float | None = None  # mean, of configured islands
  participating: float | None = None  # mean, of live islands
  all_merge_again: bool = True  # first_merge_s of every island that came back


class RunPlan(NamedTuple):
  """Faults and what is expected in spite of them."""

  faults: tuple[plan.Fault, ...]
  criteria: Criteria = Criteria()
  # syncer or island_K -> points at which its processes die, see `crashing`.
  crashes: Mapping[str, str] = {}


def load(
  path: str, islands: int, seed: int, virtual_places: int = 0
) -> RunPlan:
  """The plan of a file.

  In virtual time, islands may join late, at any index below `virtual_places`.

  Raises:
    UserError: the file is not there, or is no plan for this run.
  """
  if not pathlib.Path(path).is_file():
    raise _mistake(path, 'no such file', 'the path of a plan')
  if trace_file.is_trace(path):
    raise _mistake(
      path, 'a trace', 'launch.runtime=virtual, or a plan in Python'
    )
  try:
    made = runpy.run_path(path)['get_plan'](islands, seed)
  except Exception as e:  # a file of the user's may fail in any way
    raise _mistake(
      path, f'{type(e).__name__}: {e}', 'Python with get_plan(islands, seed)'
    ) from e
  if not isinstance(made, RunPlan):
    raise _mistake(path, repr(made)[:80], 'get_plan returns a RunPlan')
  kinds = (*KINDS, plan.JOIN_LATE) if virtual_places else tuple(KINDS)
  for fault in made.faults:
    problem = _problem(fault, max(islands, virtual_places), kinds)
    if problem:
      raise _mistake(path, f'{fault}: {problem}', 'faults of this run')
  return made


def _mistake(path: str, got: str, expected: str) -> UserError:
  return UserError(
    [Problem('chaos', f'{path}: {got}', expected, 'see docs/chaos.md')]
  )


def _problem(fault: Any, islands: int, kinds: Sequence[str]) -> str:
  if not isinstance(fault, plan.Fault):
    return 'not a Fault'
  if fault.kind not in kinds:
    return f'kind {fault.kind!r}, expected one of {", ".join(kinds)}'
  if not plan.SYNCER <= fault.target < islands:
    return f'target {fault.target}, expected below {islands}'
  if fault.target == plan.SYNCER and fault.kind in _ISLANDS_ONLY:
    return 'this kind has an island for its target'
  if fault.at < 0 or fault.lasts < 0 or fault.count < 0:
    return 'a negative number'
  if fault.kind == plan.DISK_FULL and sys.platform != 'linux':
    return 'a full disk, which can be injected only on Linux'
  return ''


def fault(rng: random.Random, kind: str, at: float, islands: int) -> plan.Fault:
  """One fault of a kind; target and size are drawn."""
  target = rng.randrange(islands)
  lasts, count, how = 0.0, 0, ''
  if kind == plan.CRASH_SYNCER:
    target = plan.SYNCER
  elif kind in (plan.PAUSE, plan.DISK_FULL):
    lasts = rng.uniform(3.0, 12.0)
  elif kind == plan.STRAGGLER:
    lasts, count = rng.uniform(5.0, 15.0), 8
  elif kind == plan.PARTITION:
    lasts = rng.uniform(5.0, 25.0)
  elif kind == plan.DELAY:
    lasts, count = rng.uniform(10.0, 30.0), rng.choice([20, 100, 300])
  elif kind == BANDWIDTH:
    lasts, count = rng.uniform(10.0, 30.0), rng.choice([16, 64])
  elif kind in (plan.CORRUPT, plan.BAD_CONTRIBUTION):
    count = rng.choice([1, 2, 4])
    how = 'nonfinite' if kind == plan.BAD_CONTRIBUTION else 'frame'
  return plan.Fault(round(at, 3), kind, target, round(lasts, 3), count, how)


def draw(
  seed: int, islands: int, kinds: Sequence[str], until_s: float
) -> tuple[plan.Fault, ...]:
  """One fault of each of `kinds`, in random order, spread over the time."""
  rng = random.Random(f'chaos/{seed}')
  order = rng.sample(list(kinds), len(kinds))
  gap = until_s / max(1, len(order))
  return tuple(
    fault(rng, kind, (k + rng.uniform(0.1, 0.9)) * gap, islands)
    for k, kind in enumerate(order)
  )
