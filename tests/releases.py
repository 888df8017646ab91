"""Calls today's test code with the package of an earlier release."""

import atexit
import functools
import json
import os
import pathlib
import pkgutil
import random
import shutil
import subprocess
import sys
import tempfile

import diloco_jax
from tests import atomic_cache

ROOT = pathlib.Path(__file__).resolve().parents[1]
PREVIOUS = '0e846b4b'  # The newest release, which is version 0.12.0.
_VARIABLE = 'TEST_RELEASE'


def seeds(name, count):
  """Returns seeds for `.ci/extended`, which change only after a release."""
  dice = random.Random(f'{PREVIOUS}/{name}')
  return sorted(dice.sample(range(1000, 1_000_000), count))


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


def unpack(release):
  """Returns a temporary folder that holds the release's package."""
  if not is_in_history(release):
    raise LookupError(f'this needs commit {release}; run git fetch --unshallow')
  archive = subprocess.check_output(
    ['git', 'archive', release, 'diloco_jax'], cwd=ROOT
  )
  folder = tempfile.mkdtemp()
  atexit.register(shutil.rmtree, folder, ignore_errors=True)
  subprocess.run(['tar', '-xC', folder], input=archive, check=True)
  return folder


@functools.cache
def _process(release):
  """Starts a process that serves all calls, so that JAX is imported once."""
  folder = unpack(release)
  variables = {
    _VARIABLE: release,
    'PYTHONPATH': f'{folder}{os.pathsep}{ROOT}',
    'XDG_CACHE_HOME': f'{folder}/cache',
    'XDG_STATE_HOME': f'{folder}/state',
  }
  process = subprocess.Popen(
    [sys.executable, '-m', __name__],
    cwd=folder,
    env=os.environ | variables,
    stdin=subprocess.PIPE,
    stdout=subprocess.PIPE,
    text=True,
  )
  atexit.register(process.communicate)
  return process


def call(release, function, *arguments):
  """Calls a function in this directory. Its arguments and result are JSON."""
  module = sys.modules[function.__module__].__spec__.name
  request = f'{module}:{function.__name__}', os.getcwd(), arguments
  process = _process(release)
  try:
    print(json.dumps(request), file=process.stdin, flush=True)
    return json.loads(process.stdout.readline())
  except BaseException:  # A late answer must not reach the next caller.
    process.kill()
    _process.cache_clear()
    raise


def _serve():
  atomic_cache.install()
  with os.fdopen(os.dup(1), 'w') as answers, os.fdopen(os.dup(0)) as requests:
    os.dup2(2, 1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for line in requests:
      name, folder, arguments = json.loads(line)
      os.chdir(folder)
      result = pkgutil.resolve_name(name)(*arguments)
      os.chdir(ROOT)  # The caller may delete its directory.
      print(json.dumps(result), file=answers, flush=True)


if __name__ == '__main__':
  _serve()
