"""The subcommands, flags, settings and routes of every release still exist."""

import importlib
import json
import os
import pathlib
import re
import subprocess
import sys

import pytest

from diloco_jax import command_line
from diloco_jax import config as config_lib
from diloco_jax import config_fleet
from diloco_jax import config_tasks
from diloco_jax import presets
from diloco_jax.status import server

HERE = pathlib.Path(__file__).parent
RELEASES = sorted(x.parent.name for x in HERE.glob('*/commands.json'))
# The modules that run with `python -m` and take flags of their own.
PROGRAMS = ('launch.ray_manifest', 'launch.role', 'launch.tpu_vm')
# Commit 234ebf4 had no table of its flags.
FIRST_FLAGS = {
  'train': 'config workdir async_mode',
  'syncer': 'config workdir async_mode',
  'plan': 'config topology async_mode',
  'island': 'syncer token_file index workdir rank coordinator',
  'evaluator': 'syncer token_file workdir',
  'report': 'workdir',
  'status': 'workdir port address',
  'simulate': 'seeds mode jobs scenario',
  'replay': 'workdir',
  'goodput': 'config workdir optimize',
}
# A stand-in for the client of Weights & Biases, which prints what it is sent.
WANDB = """
from unittest import mock
Settings = dict
def init(**_):
  return mock.Mock(log=print)
"""


def run_module(path, *words, folder=None):
  """Returns what `python -m` prints. `folder` has priority for imports."""
  root = pathlib.Path(config_lib.__file__.rpartition('diloco_jax')[0])
  folders = [str(x) for x in (folder, root) if x]
  done = subprocess.run(
    [sys.executable, '-m', f'diloco_jax.{path}'.rstrip('.'), *words],
    env={**os.environ, 'PYTHONPATH': os.pathsep.join(folders)},
    stdin=subprocess.DEVNULL,
    capture_output=True,
    text=True,
    check=False,
  )
  assert done.returncode == 0, done.stderr
  return done.stdout


def program_flags(path):
  usage = run_module(path, '--help').partition('\n\n')[0]
  return sorted(set(re.findall(r'(?<![\w-])--([a-z][\w-]*)', usage)))


def subcommand_flags():
  try:
    table = importlib.import_module('diloco_jax.cli.subcommands').SUBCOMMANDS
  except ImportError:
    return {verb: FIRST_FLAGS[verb].split() for verb in command_line.VERBS}
  return {verb: [f.name for f in x.flags] for verb, x in table.items()}


def settings():
  """Returns the type of every setting, for each task and for `goodput`."""
  found = {
    task: config_lib.leaf_types(config_lib.default_config(task))
    for task in config_tasks.SECTIONS
  }
  found['goodput'] = {k: x[0] for k, x in config_fleet.template().items()}
  return {
    name: [f'{path}:{kind.__name__}' for path, kind in types.items()]
    for name, types in found.items()
  }


def describe():
  """Returns lists of the names that users type, except the programs' flags."""
  choices = importlib.import_module('diloco_jax.config_check').CHOICES
  found = {f'flags of {k}': x for k, x in subcommand_flags().items()}
  found |= {f'settings of {k}': x for k, x in settings().items()}
  found['choices'] = [f'{k}={x}' for k in choices for x in choices[k]]
  found['presets'] = list(presets.PRESETS)
  found['routes'] = list(server.PATHS)
  if hasattr(config_lib, '__path__'):
    builtin = importlib.import_module('diloco_jax.config.builtin')
    found['built-in configs'] = list(builtin.FILES)
  return found


def released(release):
  listing = json.loads((HERE / release / 'commands.json').read_text('utf-8'))
  return {title: set(line.split()) for title, line in listing.items()}


@pytest.mark.parametrize('release', RELEASES)
def test_subcommands_flags_settings_and_routes_exist(release):
  now = describe()
  missing = {
    title: sorted(lost)
    for title, names in released(release).items()
    if title not in PROGRAMS and (lost := names - set(now.get(title, ())))
  }
  assert not missing


@pytest.mark.integration
@pytest.mark.parametrize('path', PROGRAMS)
def test_programs_run_as_modules_and_keep_their_flags(path):
  names = {x for release in RELEASES for x in released(release)[path]}
  assert names and names <= set(program_flags(path))


def test_the_package_and_the_reference_run_as_modules():
  assert 'train' in run_module('', '--help')
  assert '| `sync.period` |' in run_module('config.reference')


def test_the_wandb_upload_runs_as_a_module(tmp_path):
  # This file also runs as a script with a release, which lacks the module.
  from tests.compatibility import archives

  run = archives.shared('v0_1_0') / 'run'
  (tmp_path / 'wandb.py').write_text(WANDB)
  (tmp_path / 'metrics').mkdir()
  for name in ('config.json', 'metrics/island_0.jsonl'):
    (tmp_path / name).write_bytes((run / name).read_bytes())
  words = ('telemetry.wandb_upload', str(tmp_path), 'project')
  assert "'island_0/loss'" in run_module(*words, folder=tmp_path)


if __name__ == '__main__':
  lists = describe() | {path: program_flags(path) for path in PROGRAMS}
  print(json.dumps({k: ' '.join(x) for k, x in lists.items()}, indent=0))
