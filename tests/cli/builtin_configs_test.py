"""The built-in configs, and their names in place of a config file."""

import contextlib
import importlib
import pathlib
import shutil
from unittest import mock

import pytest

from diloco_jax import launch
from diloco_jax import main
from diloco_jax.cli import parser
from diloco_jax.config import builtin
from diloco_jax.launch import ray_manifest
from diloco_jax.launch import tpu_vm
from diloco_jax.planner import estimate
from diloco_jax.planner.fleet import command as fleet_command

ROOT = pathlib.Path(__file__).resolve().parents[2]
FILES = {
  'fleet': 'experiments/fleet/config.py',
  **{
    path.stem: f'experiments/configs/{path.name}'
    for path in sorted((ROOT / 'experiments' / 'configs').glob('*.py'))
  },
}
TPU_VM = ('--project=p', '--zone=z', '--dry_run')


@pytest.mark.parametrize('name', sorted({*FILES, *builtin.FILES}))
def test_each_config_is_defined_and_documented_once(name):
  argument = FILES.get(name)
  if name in builtin.FILES:
    module = importlib.import_module(f'{builtin.__name__}.{name}')
    assert parser.load(name)[0].to_dict() == module.get_config().to_dict()
    argument = name
  if name in FILES:
    file = importlib.import_module(FILES[name][:-3].replace('/', '.'))
    if name in builtin.FILES:
      assert file.get_config is module.get_config
    else:
      module = file
  assert f'--config={argument} ' in module.__doc__
  for heading in ('Command:', 'Expected time:', 'Hardware:', 'Result:'):
    assert heading in module.__doc__


def test_a_file_wins_over_a_name_but_a_directory_does_not(tmp_path):
  shutil.copy(builtin.FILES['tiny'], tmp_path / 'quickstart')
  (tmp_path / 'diloco').mkdir()
  with contextlib.chdir(tmp_path):
    assert parser.load('quickstart')[0].steps == 2
    assert not ray_manifest.is_builtin('quickstart')
    assert parser.load('diloco')[0].preset == 'diloco'


@pytest.mark.parametrize(
  ('words', 'module', 'function'),
  [
    ('train --config=tiny --workdir=run', launch, 'train'),
    ('syncer --config=tiny --workdir=run', launch, 'serve'),
    ('plan --config=lm_1b', estimate, 'compiled_plan'),
    ('goodput --config=fleet', fleet_command, 'compare'),
  ],
)
def test_a_name_means_the_same_as_its_file(words, module, function, tmp_path):
  verb, config, *rest = words.split()
  file = ROOT / FILES[config.removeprefix('--config=')]
  with (
    contextlib.chdir(tmp_path),
    mock.patch.object(module, function, side_effect=SystemExit) as called,
  ):
    for flag in (config, f'--config={file}'):
      with pytest.raises(SystemExit):
        main.main(['', verb, flag, *rest])
  by_name, by_file = called.call_args_list
  assert by_name == by_file


@pytest.mark.integration
def test_remote_machines_get_the_name(capsys):
  words = '--config=lm_1b', '--config.model.depth=2'
  assert tpu_vm.main([*words, *TPU_VM]) == 0
  script = capsys.readouterr().out
  assert 'syncer --config=lm_1b ' in script
  assert 'config.py' not in script
  assert ray_manifest.main([*words, '--image=i']) == 0
  assert 'train --config=lm_1b ' in capsys.readouterr().out


def test_an_unknown_name_lists_the_known_ones(capsys):
  flag = '--config=quikstart'
  assert main.main(['', 'plan', flag]) == 2
  assert main.main(['', 'goodput', flag]) == 2
  assert ray_manifest.main([flag, '--image=i']) == 2
  assert tpu_vm.main([flag, *TPU_VM]) == 2
  wanted = f'{", ".join(builtin.FILES)}; did you mean quickstart?'
  assert capsys.readouterr().err.count(wanted) == 4


def test_a_fleet_config_is_not_a_run(capsys):
  assert main.main(['', 'plan', '--config=fleet']) == 2
  (line,) = capsys.readouterr().err.splitlines()
  assert 'goodput' in line
