"""Runs the conformance table on a release, and stores its results.

  python -m tests.conformance.record 0e846b4b

It needs the git history. A second argument selects programs by a pattern, and
keeps the stored results of the others.
"""

import argparse
import contextlib
import json
import pathlib
import re
import tempfile
import traceback

import pytest

from tests import conftest  # noqa: F401  It sets the compiler up as the tests do.
from tests import releases
from tests.conformance import programs
from tests.conformance import trial as trial_lib

HERE = pathlib.Path(__file__).resolve().parent


def stored(release):
  """Returns a release's results, by 'PROGRAM/RUNTIME'."""
  path = HERE / 'results' / f'{release}.json'
  return json.loads(path.read_text()) if path.exists() else {}


def _results_of(name, runtime):
  program, trial = programs.TABLE[name, runtime], trial_lib.Trial(runtime)
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    try:
      program(trial)
    except (Exception, pytest.fail.Exception):
      traceback.print_exc()
      return {'passes': False} | trial.results()
  return {'passes': True} | trial.results()


def _record(release, pattern):
  results = stored(release) if pattern else {}
  for name, runtime in programs.TABLE:
    if runtime in trial_lib.REPRODUCIBLE and re.search(pattern, name):
      found = releases.call(release, _results_of, name, runtime)
      results[f'{name}/{runtime}'] = found
      print('PASS' if found['passes'] else 'FAIL', name, runtime, flush=True)
  lines = (f'"{k}": {json.dumps(x)}' for k, x in sorted(results.items()))
  path = HERE / 'results' / f'{release}.json'
  path.parent.mkdir(exist_ok=True)
  path.write_text('{\n' + ',\n'.join(lines) + '\n}\n')


def main():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('release')
  parser.add_argument('pattern', nargs='?', default='')
  args = parser.parse_args()
  _record(args.release, args.pattern)


if __name__ == '__main__':
  main()
