"""Checks generated programs of your choice against any release.

  python -m tests.generated.compare 142 445 448 --release=bf78f2da --properties
  python -m tests.generated.compare --drawn=40 --scale=1.3

It needs the git history, and exits with 1 if a program fails.
"""

import argparse
import functools
import sys

from tests import conftest  # noqa: F401  It sets the compiler up as the tests do.
from tests import releases
from tests.generated import differences
from tests.generated import programs
from tests.generated import properties
from tests.generated import running


def _parse():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  add = parser.add_argument
  add('seeds', type=int, nargs='*', help='The seeds of the programs.')
  add('--drawn', type=int, default=0, help='Adds programs of .ci/extended.')
  add(
    '--release', default=releases.PREVIOUS, help='The commit to compare with.'
  )
  add('--scale', type=float, default=1.0, help="Multiplies today's losses.")
  add('--properties', action='store_true', help='Also checks the properties.')
  add(
    '--on_release',
    action='store_true',
    help="Only checks the release's own properties, to show its known faults.",
  )
  return parser.parse_args()


def _failures(seed, args):
  program = programs.draw(seed)
  if args.on_release:
    return releases.call(args.release, properties.violated_by, program)
  results = running.run_once(program, args.release)
  compare = functools.partial(
    differences.unexplained, seed, results, args.release, scale=args.scale
  )
  if found := compare(accepted=()):
    print(f'Program {seed} differs from the release:', found, flush=True)
    found = compare()
  if args.properties:
    found += properties.violations(program, results).items()
  return found


def main():
  args = _parse()
  seeds, failed = [*args.seeds, *programs.EXTENDED[: args.drawn]], 0
  for seed in seeds:
    runtimes = ' and '.join(x['runtime'] for x in programs.draw(seed)['stages'])
    found = _failures(seed, args)
    failed += bool(found)
    print(f'Program {seed} ({runtimes}):', found or 'passed', flush=True)
  print(f'{failed} of {len(seeds)} programs have failed.')
  return int(failed > 0)


if __name__ == '__main__':
  sys.exit(main())
