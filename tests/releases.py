"""Runs one of today's test scripts with the package of an earlier release."""

import os
import pathlib
import subprocess
import sys
import tempfile

import diloco_jax

ROOT = pathlib.Path(__file__).resolve().parents[1]
_VARIABLE = 'TEST_RELEASE'


def is_unpacked():
  """Returns whether this process has imported a release's package."""
  if _VARIABLE not in os.environ:
    return False
  assert ROOT not in pathlib.Path(diloco_jax.__file__).parents
  return True


def is_in_history(release):
  """Returns false in a shallow clone, and in a copy without git's files."""
  words = ['git', 'cat-file', '-e', f'{release}^{{commit}}']
  return not subprocess.call(words, cwd=ROOT, stderr=subprocess.DEVNULL)


def run_again_on(release, module, arguments=None, cwd=None):
  """Runs a module, by default with this process's arguments."""
  if not is_in_history(release):
    raise LookupError(f'this needs commit {release}; run git fetch --unshallow')
  archive = subprocess.check_output(
    ['git', 'archive', release, 'diloco_jax'], cwd=ROOT
  )
  with tempfile.TemporaryDirectory() as folder:
    subprocess.run(['tar', '-xC', folder], input=archive, check=True)
    variables = {
      _VARIABLE: release,
      'PYTHONPATH': f'{folder}{os.pathsep}{ROOT}',
      'XDG_CACHE_HOME': f'{folder}/cache',
      'JAX_PLATFORMS': 'cpu',
      'JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS': '0',
    }
    if os.environ.get('TEST_XLA_DEFAULTS') != '1':
      variables['JAX_DISABLE_MOST_OPTIMIZATIONS'] = '1'
    os.environ.setdefault('JAX_COMPILATION_CACHE_DIR', f'{folder}/compiled')
    words = [sys.executable, '-m', module, *(arguments or sys.argv[1:])]
    subprocess.run(
      words, cwd=cwd or folder, env=os.environ | variables, check=True
    )
