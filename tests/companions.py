"""Runs a script in its own process, with the warning filters of the tests.

`python -W` cannot do this, because it takes no regular expressions.
"""

import builtins
import pathlib
import runpy
import sys
import tomllib
import warnings

PROJECT = pathlib.Path(__file__).parents[1] / 'pyproject.toml'


def command(script, *args):
  """Returns the command that runs `script` with warnings as errors."""
  # -P keeps this folder's packages from hiding installed ones.
  return [sys.executable, '-P', __file__, str(script), *map(str, args)]


def main():
  options = tomllib.loads(PROJECT.read_text('utf-8'))['tool']['pytest']
  for text in options['ini_options']['filterwarnings']:
    action, message, category, module = [*text.split(':'), '', '', ''][:4]
    category = getattr(builtins, category or 'Warning')
    warnings.filterwarnings(action, message, category, module)
  # The package `tests` is not on every companion's path.
  runpy.run_path(str(PROJECT.parent / 'tests/atomic_cache.py'))['install']()
  del sys.argv[0]
  runpy.run_path(sys.argv[0], run_name='__main__')


if __name__ == '__main__':
  main()
