"""Runs the programs of `.ci/run` on the previous release, and stores its results.

  python -m tests.generated.record

It needs the git history, and runs only the programs that have no result yet.
"""

import functools
import json
import pathlib

from tests import releases
from tests.generated import programs
from tests.generated import running

_RECORDED = ('status', 'tokens', 'loss', 'trained_loss', 'rejected', 'warnings')


def _path(release):
  return pathlib.Path(__file__).parent / 'results' / f'{release}.jsonl'


@functools.cache
def stored(release):
  """Returns a release's results for the programs that have not changed, by seed."""
  path = _path(release)
  lines = path.read_text().splitlines() if path.exists() else ()
  return {
    x['seed']: x
    for x in map(json.loads, lines)
    if x['program'] == programs.digest(programs.draw(x['seed']))
  }


def main():
  release, seeds = releases.PREVIOUS, programs.IN_CI
  results = {k: x for k, x in stored(release).items() if k in seeds}
  for seed in (x for x in seeds if x not in results):
    program = programs.draw(seed)
    stages = releases.call(release, running.run_apart, program)
    results[seed] = {
      'seed': seed,
      'program': programs.digest(program),
      'stages': [{k: x[k] for k in _RECORDED if k in x} for x in stages],
    }
    rows = (json.dumps(results[k], separators=',:') for k in sorted(results))
    _path(release).parent.mkdir(exist_ok=True)
    _path(release).write_text('\n'.join(rows) + '\n')


if __name__ == '__main__':
  from tests import conftest  # noqa: F401  It sets the compiler up as the tests do.

  main()
