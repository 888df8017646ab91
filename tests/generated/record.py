"""Runs the generated programs on a release, and stores its results.

  python -m tests.generated.record bf78f2da

It needs the git history. It runs only the seeds whose programs have no result yet,
and prints how often the release violates each property.
"""

import argparse
import collections
import contextlib
import functools
import io
import json
import multiprocessing
import os
import pathlib
import subprocess
import sys
import tempfile

from tests import atomic_cache
from tests import conftest  # noqa: F401  It sets the compiler up as the tests do.
from tests import releases
from tests.generated import programs
from tests.generated import properties
from tests.generated import running

SEEDS = programs.COMPARED
_FULLY_CHECKED = 15  # Later seeds are not trained again without the guards.
_RECORDED = ('status', 'tokens', 'loss', 'trained_loss', 'rejected', 'warnings')


def _path(release):
  return pathlib.Path(__file__).parent / 'results' / f'{release}.jsonl'


@functools.cache
def stored(release):
  """Returns a release's results, by seed."""
  path = _path(release)
  lines = path.read_text().splitlines() if path.exists() else ()
  return {x['seed']: x for x in map(json.loads, lines)}


def repeated(release, seed):
  """Returns a release's result with this CPU and these compiler settings."""
  words = [sys.executable, '-m', __spec__.name, release, f'--show={seed}']
  output = subprocess.check_output(words, cwd=releases.ROOT, text=True)
  return json.loads(output.splitlines()[-1])


def entry(seed, results):
  program = programs.draw(seed)
  costly = [properties.the_guards_cost_nothing_on_healthy_data]
  without = costly if seed >= _FULLY_CHECKED else []
  return {
    'seed': seed,
    'program': programs.digest(program),
    'violates': sorted(properties.violations(program, results, without)),
    'stages': [{k: x[k] for k in _RECORDED if k in x} for x in results],
  }


def _run(seed):
  with (
    tempfile.TemporaryDirectory() as folder,
    contextlib.chdir(folder),
    contextlib.redirect_stderr(io.StringIO()),
  ):
    return entry(seed, running.run(programs.draw(seed)))


def _record(release, seeds, jobs):
  results = stored(release)
  missing = [
    seed
    for seed in range(seeds)
    if results.get(seed, {}).get('program')
    != programs.digest(programs.draw(seed))
  ]
  # JAX keeps what it has compiled, so new processes bound the memory.
  context = multiprocessing.get_context('spawn')
  with context.Pool(jobs, atomic_cache.install, maxtasksperchild=100) as pool:
    for found in pool.imap_unordered(_run, missing):
      results[found['seed']] = found
      lines = (
        json.dumps(x, separators=(',', ':')) for _, x in sorted(results.items())
      )
      _path(release).write_text('\n'.join(lines) + '\n')
  counts = collections.Counter(
    x for y in results.values() for x in y['violates']
  )
  for name, count in counts.most_common():
    print(f'{count} of {len(results)} programs violate: {name}')


def main():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('release')
  parser.add_argument('--seeds', type=int, default=SEEDS)
  parser.add_argument('--jobs', type=int, default=min(4, os.cpu_count()))
  parser.add_argument(
    '--show',
    type=int,
    help='Prints the result of one seed, and stores nothing.',
  )
  args = parser.parse_args()
  if not releases.is_unpacked():
    releases.run_again_on(args.release, __spec__.name)
  elif args.show is None:
    _record(args.release, args.seeds, args.jobs)
  else:
    print(json.dumps(_run(args.show)))


if __name__ == '__main__':
  main()
