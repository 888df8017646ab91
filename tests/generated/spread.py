"""Trains a program on other data, with today's package and with the last release.

  python -m tests.generated.spread 142
  python -m tests.generated.spread 448 --settings='{"sync.guards": false}'

It needs the git history. It prints the held-out loss of the last stage for each
seed of the data, which shows whether a failed comparison is due to noise.
"""

import argparse
import contextlib
import json
import math
import statistics
import tempfile

from tests import atomic_cache
from tests import conftest  # noqa: F401  It sets the compiler up as the tests do.
from tests import releases
from tests.generated import programs
from tests.generated import running

FIRST_DATA_SEED = 2000  # Programs and properties use lower ones.


def held_out_loss(seed, data_seed, settings):
  """Returns infinity if the program does not finish."""
  program = programs.draw(seed)
  for stage in program['stages']:
    stage['file']['task_args']['seed'] = data_seed
    stage['file'] |= settings
  if data_seed % 50 == 49:
    running.free_memory()
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    return running.run(program)[-1].get('loss', math.inf)


def main():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('seed', type=int, help='The seed of the program.')
  parser.add_argument(
    '--runs', type=int, default=100, help='The number of seeds of the data.'
  )
  parser.add_argument(
    '--settings',
    type=json.loads,
    default={},
    help='A JSON object of settings to change in both versions.',
  )
  args = parser.parse_args()
  seed = args.seed
  if args.runs < 2:
    parser.error('a standard error needs at least two runs')
  if programs.draw(seed)['config']:
    parser.error(f'program {seed} trains a language model on fixed data')
  atomic_cache.install()
  losses = [
    held_out_loss(seed, FIRST_DATA_SEED + k, args.settings)
    for k in range(args.runs)
  ]
  name = programs.RELEASE if releases.is_unpacked() else 'the working tree'
  print(f'Held-out losses with {name}:', *(f'{x:.4f}' for x in losses))
  mean, median = statistics.mean(losses), statistics.median(losses)
  spread = statistics.stdev(losses) if math.isfinite(mean) else math.inf
  print(
    f'Their median is {median:.4f}. Their mean is {mean:.4f}, with a standard '
    f'error of {spread / math.sqrt(args.runs):.4f}.',
    flush=True,
  )
  if not releases.is_unpacked():
    releases.run_again_on(programs.RELEASE, __spec__.name)


if __name__ == '__main__':
  main()
