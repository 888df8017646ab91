r"""SIGKILL before and after every action that either machine emits.

  python experiments/chaos/crash_points.py --folder=runs/points [--jobs=2]

Made from the actions of the protocol: those of rounds, snapshots, joins,
restores and the end, before and after each. Every point is a run of its own, of
real processes: whoever dies must be back before the end, and the run must end
well with its books in order. A row is appended to crash_points.jsonl for each.
About 25 s a point of the syncer and 50 s one of an island.
"""

import argparse
import concurrent.futures
import pathlib
import re
import subprocess
import sys
from typing import NamedTuple

import studies

sys.path.insert(0, str(studies.ROOT))

from diloco_jax.host.loop import AFTER
from diloco_jax.host.loop import BEFORE

SYNCER, ISLAND = 'syncer', 'island_1'
# Who emits what. A test holds it against the protocol: every action is here,
# but for those that only a run without a task has.
EMITTED = {
  SYNCER: (
    'Export', 'Inspect', 'Merge', 'Note', 'Release', 'Restore', 'SaveSnapshot',
    'Send', 'SetTimer', 'Stop', 'TakeAnchor', 'WriteTape',
  ),
  ISLAND: (
    'Begin', 'DropCapture', 'Encode', 'GiveAnchor', 'Note', 'Release', 'Send',
    'SetTimer', 'Stage', 'StepPlan', 'StepPlan.donate', 'StepPlan.save',
    'Stop', 'TakeDonation',
  ),
}  # fmt: skip
FLAGS = (
  '--config.launch.runtime=processes', '--config.islands=3',
  '--config.steps=160', '--config.sync.period=4',
  '--config.launch.step_floor_ms=30.0', '--config.metrics.eval_every_s=0.0',
  '--config.checkpoint.every_s=1.0', '--config.launch.restart.forgive_s=2.0',
  '--config.sync.limits.lease_s=5.0',
  # A run that counts merged rounds outlasts the restart of its syncer.
  '--config.sync.stop=rounds',
  # Little text: what is tried is not the evaluation.
  f'--config.data.path={studies.ROOT / "diloco_jax" / "protocol"}',
)  # fmt: skip
# Rare actions are met the first time, others in the middle of things.
RARE = (
  'Begin', 'Export', 'GiveAnchor', 'Merge', 'Restore', 'SaveSnapshot',
  'StepPlan.donate', 'StepPlan.save', 'Stop', 'TakeAnchor', 'TakeDonation',
)  # fmt: skip
# The syncer asks one island, whichever it is: that one dies.
OF_ANYONE = ('GiveAnchor', 'StepPlan.donate')
COUNT = 9
# What must die before, so that the action is emitted at all, and settings.
FIRST = {
  'TakeAnchor': {SYNCER: f'{AFTER}:Merge:20'},
  'Restore': {SYNCER: f'{AFTER}:Merge:20'},
  'GiveAnchor': {SYNCER: f'{AFTER}:Merge:20'},
  'StepPlan.donate': {ISLAND: f'{AFTER}:Encode:20'},
  'TakeDonation': {ISLAND: f'{AFTER}:Encode:20'},
}
# Also when it has died before.
AGAIN = ('Begin',)
# No snapshot or checkpoint: values come from islands, states from peers.
NO_DISK = ('--config.checkpoint.every_s=0.0',)
# An island must be back before the others have finished.
LONGER = ('--config.steps=800',)
WITHOUT_DISK = (
  'GiveAnchor', 'StepPlan.donate', 'TakeAnchor', 'TakeDonation'
)  # fmt: skip
PLAN = """
from diloco_jax.chaos import real

def get_plan(islands, seed):
  return real.RunPlan((), real.Criteria(all_merge_again=False), {crashes!r})
"""


class Case(NamedTuple):
  """One run: which processes die where."""

  name: str
  crashes: dict[str, str]  # place -> points
  flags: tuple[str, ...] = ()


def run(workdir: pathlib.Path, case: Case) -> dict[str, object]:
  """The run of a case, and how it ended."""
  workdir = workdir.absolute()
  plan = workdir.with_suffix('.plan.py')
  plan.parent.mkdir(parents=True, exist_ok=True)
  plan.write_text(PLAN.format(crashes=case.crashes), encoding='utf-8')
  flags = (*FLAGS, f'--config.chaos={plan}', *case.flags)
  # Runs beside each other may share what is compiled: it is all the same.
  cache = workdir.parent / 'cache'
  code, found = studies.train('tiny', workdir, flags, cache)
  struck = sorted(
    x.name.removeprefix('struck.') for x in (workdir / 'run').glob('struck.*')
  )
  same = subprocess.call(
    [sys.executable, '-m', 'diloco_jax', 'replay', f'--workdir={workdir}'],
    cwd=studies.ROOT,
    stdout=subprocess.DEVNULL,
  )
  return {
    'point': case.name,
    'struck': struck,
    'code': code,
    'status': found['status'],
    'merges': found['merges'],
    'replay': same,
    'merges_lost': sum(
      x['merges_lost'] for x in studies.tape(workdir, 'recovered')
    ),
    'faults': [[x['target'], x['kind'], x['back_s']] for x in found['faults']],
  }


def is_good(row: dict[str, object], case: Case) -> bool:
  """All points struck, all are back, the run and its books are whole."""
  wanted = sorted({y for x in case.crashes.values() for y in x.split(',')})
  back = all(back_s is not None for _, _, back_s in row['faults'])
  return (
    row['struck'] == wanted
    # An island stops when all is done: there is nothing to come back to.
    and (back or (f'{ISLAND}/' in case.name and ':Stop:' in case.name))
    and (row['code'], row['status'], row['replay']) == (0, 'ok', 0)
  )


def cases() -> list[Case]:
  """Two for each action that each machine emits, and some once more."""
  made = []
  for place, names in EMITTED.items():
    for name in names:
      for when in (BEFORE, AFTER):
        made.append(_case(place, name, when, FIRST.get(name, {})))
  for name in AGAIN:
    for when in (BEFORE, AFTER):
      case = _case(ISLAND, name, when, {ISLAND: f'{AFTER}:Encode:20'})
      made.append(case._replace(name=f'{case.name} of the second life'))
  return made


def _case(place: str, name: str, when: str, first: dict[str, str]) -> Case:
  point = f'{when}:{name}:{1 if name in RARE else COUNT}'
  earlier = first.get(place)
  crashes = first | {place: f'{earlier},{point}' if earlier else point}
  if name in OF_ANYONE:
    crashes |= {'island_0': point, 'island_2': point}
  flags = NO_DISK if name in WITHOUT_DISK else ()
  if place == ISLAND and name != 'Stop':
    flags += LONGER
  return Case(f'{place}/{point}', crashes, flags)


def main() -> int:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--folder', type=pathlib.Path, required=True)
  parser.add_argument('--jobs', type=int, default=2)
  parser.add_argument(
    '--only', default='', help='points whose names match this expression'
  )
  args = parser.parse_args()
  folder = args.folder.absolute()
  todo = [x for x in cases() if re.search(args.only, x.name)]
  bad = 0
  with concurrent.futures.ThreadPoolExecutor(args.jobs) as pool:
    done = pool.map(
      lambda case: run(
        folder / case.name.replace('/', '_').replace(':', '_'), case
      ),
      todo,
    )
    for case, row in zip(todo, done, strict=True):
      row['good'] = is_good(row, case)
      bad += not row['good']
      studies.keep('crash_points', row)
  print(f'{len(todo)} points, {bad} bad')
  return 1 if bad else 0


if __name__ == '__main__':
  sys.exit(main())
