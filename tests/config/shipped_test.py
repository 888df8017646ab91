"""A run of a shipped config resumes with its original command.

shipped_releases.json has the config.json that each release wrote for each of its
configs, as the difference from its quickstart. Do not regenerate it.
"""

import importlib
import json
import pathlib
import shutil

import pytest

from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.config import builtin
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.launch import ray_manifest
from diloco_jax.launch import tpu_vm
from diloco_jax.migrations.settings import RENAMED_CONFIGS
from diloco_jax.planner import sizing
from diloco_jax.runs.directory import changes
from diloco_jax.sweeps import design

HERE = pathlib.Path(__file__).parent
CONFIGS = HERE.parents[1] / 'experiments' / 'configs'
RELEASES = json.loads((HERE / 'shipped_releases.json').read_text('utf-8'))
# Resolving it would download a model.
RUNS = [(x, y) for x in RELEASES for y in RELEASES[x] if y != 'smollm2_135m']


def store(commit, name, workdir):
  own = RELEASES[commit][name]
  flat = RELEASES[commit]['quickstart']['settings'] | own['settings']
  flat = {k: x for k, x in flat.items() if k not in own['without']}
  document = {'config_hash': own['hash'], 'config': schema.unflatten(flat)}
  (workdir / 'config.json').write_text(json.dumps(document))
  return serialization.load(workdir)


def edited(name, settings=()):
  config = importlib.import_module(f'{builtin.__name__}.{name}').get_config()
  config.update_from_flattened_dict(dict(settings))
  return config


@pytest.fixture
def train(tmp_path, monkeypatch):
  """Returns the run that a command would resume, or else its exit code."""

  def command(config, *flags):
    runs = []
    monkeypatch.setattr(launch, 'train', lambda run, _: runs.append(run))
    words = [f'--config={config}', f'--workdir={tmp_path}', *flags]
    code = main.main(['', 'train', *words])
    return resume.resumed(runs[0], tmp_path) if runs else code

  return command


@pytest.mark.integration
@pytest.mark.parametrize(('commit', 'name'), RUNS)
def test_the_original_command_changes_nothing(commit, name, train, tmp_path):
  stored = store(commit, name, tmp_path)
  assert schema.config_hash(stored) == RELEASES[commit][name]['hash']
  name = RENAMED_CONFIGS.get(name, name)
  own = tmp_path / 'own.py'
  own.write_text(
    f'import copy\nfrom diloco_jax.config.builtin import {name}\n'
    f'def get_config():\n  return copy.deepcopy({name}.get_config())\n'
  )
  in_python = resume.resumed(
    config_lib.resolve(edited(name), workdir=tmp_path), tmp_path
  )
  for run in *map(train, (name, CONFIGS / f'{name}.py', own)), in_python:
    assert not schema.differing_keys(run, stored)
    changes.check_none(run, tmp_path)
    first_hash = run.checkpoint.first_hash or schema.config_hash(run)
    assert first_hash == schema.config_hash(stored)


def test_flags_take_precedence(train, tmp_path):
  store('234ebf4', 'lm_12b', tmp_path)
  run = train('lm_12b', '--config.outer.lr=0.5')
  assert (run.outer.lr, run.outer.momentum) == (0.5, 0)


def test_a_flag_takes_precedence_even_with_the_shipped_value(train, tmp_path):
  store('c79ef4d', 'muloco', tmp_path)
  run = train('muon_int4', '--config.inner.lr=0.03')
  assert (run.inner.lr, run.inner.muon_lr) == (0.03, 0.04)


@pytest.mark.parametrize('name', RENAMED_CONFIGS)
def test_the_name_of_a_paper_is_no_config(name, train, capsys):
  assert train(name) == train(CONFIGS / f'{name}.py') == 2
  said = capsys.readouterr().err
  assert said.count(f'--config={RENAMED_CONFIGS[name]} has the settings') == 2
  assert f'--config.method={name} selects' in said


def test_a_dropped_flag_is_not_taken_for_an_earlier_release(train, tmp_path):
  serialization.save(train('muon_int4', '--config.inner.lr=0.012'), tmp_path)
  inner = train('muon_int4').inner
  assert (inner.lr, inner.muon_lr) == (0.012, 0.036)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('name', 'settings', 'tensors', 'period', 'fragments'),
  [
    ('lm_1b', {'sync.period': 100}, 1000, 100, 20),
    ('lm_1b', {'sync.period': 36}, 1000, 36, 12),
    ('lm_1b', {'sync.shards': 8}, 1000, 24, 24),
    ('lm_1b', {'preset': 'diloco'}, 1000, 500, 1),
    ('lm_1b_gpu', {'sync.period': 36}, 1000, 36, 18),
    ('lm_1b_gpu', {'sync.shards': 3}, 1000, 48, 24),
    ('lm_moe', {'preset': 'diloco', 'checkpoint.keep_every': 500}, 99, 500, 1),
    ('muon_int4', {'sync.fragments': 24}, 1000, 24, 24),
    ('muon_int4', {'sync.block': True, 'sync.overlap': 16}, 1000, 24, 12),
  ],
)
def test_settings_that_a_release_accepted_still_start_and_resume(
  name, settings, tensors, period, fragments, train, tmp_path
):
  flags = [f'--config.{path}={x}' for path, x in settings.items()]
  (arm,) = design.runs(edited(name), {}, {'a': settings}, [0], baseline=False)
  configs = arm.config, edited(name, settings), sizing.load(name, flags)
  for asked in *map(config_lib.resolve, configs), train(name, *flags):
    run, _ = config_lib.resolve_layout(asked, tensors)
    assert (run.sync.period, run.sync.fragments) == (period, fragments)
  serialization.save(run, tmp_path)
  assert train(name, *flags) == run


@pytest.mark.integration
@pytest.mark.parametrize(
  ('launcher', 'flags'),
  [
    (tpu_vm, ['--project=mine', '--zone=us-west4-a', '--dry_run']),
    (ray_manifest, ['--topology=v5e:4x4', '--image=mine']),
  ],
)
def test_launchers_plan_another_period(launcher, flags, capsys):
  words = '--config=lm_1b', '--config.sync.period=100', '--slices=4'
  assert not launcher.main([*words, '--config.model.depth=2', *flags])
  assert 'does not fit' in capsys.readouterr().err


def test_shipped_fragments_yield_to_the_model_also_on_resume(tmp_path):
  config = edited('lm_1b')
  for _ in range(2):
    run = resume.resumed(config_lib.resolve(config, workdir=tmp_path), tmp_path)
    run, _ = config_lib.resolve_layout(run, 7)
    assert run.sync.fragments == 6
    resume.check_workdir(run, tmp_path)
    serialization.save(run, tmp_path)


def test_a_replaced_value_is_reported(capsys):
  config_lib.resolve(edited('muon_int4', {'sync.fragments': 24}))
  assert 'sync.period=12 does not fit your settings' in capsys.readouterr().err
  config_lib.resolve(edited('muon_int4'))
  assert not capsys.readouterr().err


def test_the_values_of_the_user_are_never_replaced(train, tmp_path, capsys):
  own = shutil.copy(builtin.FILES['lm_1b'], tmp_path)
  period = '--config.sync.period=100'
  assert train('lm_1b', period, '--config.sync.fragments=12') == 2
  assert train(own, period) == 2
  assert capsys.readouterr().err.count('a divisor of sync.period') == 2


def test_a_second_resume_keeps_the_values_too(train, tmp_path):
  store('234ebf4', 'lm_1b', tmp_path)
  serialization.save(train('lm_1b'), tmp_path)
  assert train('lm_1b').outer.momentum == 0


def test_new_runs_get_the_current_values(train, tmp_path, capsys):
  serialization.save(train('lm_12b'), tmp_path)
  run = train('lm_12b')
  assert (run.outer.momentum, run.inner.rewarm) == (0.9, 100)
  assert not capsys.readouterr().err


def test_other_configs_are_still_refused(train, tmp_path, capsys):
  store('234ebf4', 'lm_1b', tmp_path)
  own = shutil.copy(builtin.FILES['lm_1b'], tmp_path)
  assert train(own) == train('lm_moe') == 2
  assert capsys.readouterr().err.count('a run of another configuration') == 2
