"""Trains a program on other data, with today's package and with the last release.

  python -m tests.generated.spread 142

It needs the git history. It prints the held-out loss of the last stage for each
seed of the data, which shows whether a failed comparison is due to noise.
"""

import argparse
import contextlib
import math
import statistics
import tempfile

from tests import atomic_cache
from tests import conftest  # noqa: F401  It sets the compiler up as the tests do.
from tests import releases
from tests.generated import programs
from tests.generated import running

DATA_SEEDS = range(2000, 2020)  # No program or property uses these.


def held_out_loss(seed, data_seed):
  """Returns infinity if the program does not finish."""
  program = programs.draw(seed)
  for stage in program['stages']:
    stage['file']['task_args']['seed'] = data_seed
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    return running.run(program)[-1].get('loss', math.inf)


def main():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('seed', type=int, help='The seed of the program.')
  seed = parser.parse_args().seed
  if programs.draw(seed)['config']:
    parser.error(f'program {seed} trains a language model on fixed data')
  atomic_cache.install()
  losses = [held_out_loss(seed, x) for x in DATA_SEEDS]
  name = programs.RELEASE if releases.is_unpacked() else 'the working tree'
  print(f'Held-out losses with {name}:', *(f'{x:.3f}' for x in losses))
  mean, median = statistics.mean(losses), statistics.median(losses)
  print(f'Their mean is {mean:.3f}, and their median {median:.3f}.', flush=True)
  if not releases.is_unpacked():
    releases.run_again_on(programs.RELEASE, __spec__.name)


if __name__ == '__main__':
  main()
