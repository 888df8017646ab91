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


def run_again_on(release, module):
  """Runs a module with this process's arguments. It needs the git history."""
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
    words = [sys.executable, '-m', module, *sys.argv[1:]]
    subprocess.run(words, cwd=folder, env=os.environ | variables, check=True)
