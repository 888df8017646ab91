r"""Whether any sample of a run under faults was merged twice.

  python experiments/chaos/merged_once.py runs/storms/storm_0 ...

Of every contribution to the final Θ the tape of the syncer says which inner
steps of which island are in it, and which samples those steps had. Merges that
a syncer lost when it died are not in Θ and do not count. Prints a line for
each run and exits with 1 if samples are in a fragment twice.
"""

from collections.abc import Iterator
import pathlib
import sys
from typing import Any

from diloco_jax.telemetry import samples
from diloco_jax.telemetry.event_log import tape

Line = dict[str, Any]


def ancestry(lines: list[Line], fragment: int) -> Iterator[Line]:
  """The merges that are in the last value of a fragment, newest first."""
  made = {
    tuple(x['version']): x
    for x in lines
    if x['kind'] == 'merge' and x['fragment'] == fragment
  }
  before = {
    x['incarnation']: tuple(x['parents'][fragment])
    for x in lines
    if x['kind'] == 'recovered'
  }
  version = next(reversed(made), None)
  while version is not None:
    if version in made:
      yield made[version]
      version = tuple(made[version]['parent'])
    else:  # what a syncer that came back began with
      version = before.get(version[0])


def check(path: pathlib.Path) -> tuple[int, int]:
  """Counts the contributions of a tape, and the samples that they repeat."""
  lines = tape.read_tape(path, events=False)
  accounts = samples.Reading(lines).accounts
  count = twice = 0
  for fragment in {x['fragment'] for x in lines if x['kind'] == 'merge'}:
    read = []
    for merge in ancestry(lines, fragment):
      for island, incarnation, _, steps, _, _, step in merge['inputs']:
        count += 1
        # Steps that a checkpoint has brought along are its predecessors'.
        while steps > 0 and (island, incarnation) in accounts:
          account = accounts[island, incarnation].after(step - steps)
          read += account.cut(step)[0]
          own = max(0, step - account.step)
          incarnation, step, steps = incarnation - 1, step - own, steps - own
    twice += samples.repeats(read)
  return count, twice


def main() -> int:
  bad = 0
  for folder in sys.argv[1:]:
    count, twice = check(pathlib.Path(folder) / 'tape' / 'syncer.jsonl')
    print(f'{folder}: {count} contributions, {twice} samples merged twice')
    bad += twice
  return 1 if bad else 0


if __name__ == '__main__':
  sys.exit(main())
