"""Runs the conformance table on a release, and stores its results.

  python -m tests.conformance.record 25ae3249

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

from diloco_jax.config import schema
from tests import releases
from tests.conformance import programs
from tests.conformance import trial as trial_lib

HERE = pathlib.Path(__file__).resolve().parent


def stored(release):
  """Returns a release's results, by 'PROGRAM/RUNTIME'."""
  path = HERE / 'results' / f'{release}.json'
  return json.loads(path.read_text()) if path.exists() else {}


def _results_of(program, runtime):
  trial = trial_lib.Trial(runtime)
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    try:
      program(trial)
    except (Exception, pytest.fail.Exception):
      traceback.print_exc()
      return {'passes': False} | trial.results()
  return {'passes': True} | trial.results()


def _record(release, pattern):
  results = stored(release) if pattern else {}
  for (name, runtime), program in programs.TABLE.items():
    exists = runtime != trial_lib.ONE_PROGRAM or hasattr(schema, 'ONE_PROGRAM')
    if exists and re.search(pattern, name):
      found = results[f'{name}/{runtime}'] = _results_of(program, runtime)
      print('PASS' if found['passes'] else 'FAIL', name, runtime, flush=True)
  lines = (f'"{k}": {json.dumps(x)}' for k, x in sorted(results.items()))
  path = HERE / 'results' / f'{release}.json'
  path.write_text('{\n' + ',\n'.join(lines) + '\n}\n')


def main():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('release')
  parser.add_argument('pattern', nargs='?', default='')
  args = parser.parse_args()
  if releases.is_unpacked():
    _record(args.release, args.pattern)
  else:
    releases.run_again_on(args.release, __spec__.name)


if __name__ == '__main__':
  main()
