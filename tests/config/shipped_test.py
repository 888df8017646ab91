"""A run of a shipped config resumes with its original command.

shipped_releases.json has the config.json that each release wrote for each of its
configs, as the difference from its quickstart. Do not regenerate it.
"""

import dataclasses
import importlib
import json
import pathlib
import shutil
import types

import pytest

from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.config import builtin
from diloco_jax.config import files
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import shipped
from diloco_jax.errors import UserError
from diloco_jax.launch import ray_manifest
from diloco_jax.launch import tpu_vm
from diloco_jax.planner import sizing
from diloco_jax.runs.assembly import departures
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runtimes.roles import client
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


def reported(asked, used, capsys):
  departures.tell_at_start(asked, types.SimpleNamespace(run=used, messages=()))
  return capsys.readouterr().err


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
  own = tmp_path / 'own.py'
  own.write_text(
    f'import copy\nfrom diloco_jax.config.builtin import {name}\n'
    f'def get_config():\n  return copy.deepcopy({name}.get_config())\n'
  )
  in_python = resume.resumed(config_lib.resolve(edited(name)), tmp_path)
  for run in *map(train, (name, CONFIGS / f'{name}.py', own)), in_python:
    assert schema.differing_keys(run, stored) == ()
    assert schema.config_hash(run) == RELEASES[commit][name]['hash']


def test_what_is_kept_is_reported_and_flags_take_precedence(
  train, tmp_path, capsys
):
  store('234ebf4', 'lm_12b', tmp_path)
  run = train('lm_12b', '--config.outer.lr=0.5')
  assert (run.outer.lr, run.outer.momentum, run.inner.rewarm) == (0.5, 0, 0)
  asked = config_lib.resolve(edited('lm_12b', {'outer.lr': 0.5}))
  text = reported(asked, run, capsys)
  assert 'outer.momentum=0.0 instead of 0.9' in text
  assert 'inner.rewarm=0 instead of 100' in text


def test_an_assignment_takes_precedence_even_with_the_shipped_value(tmp_path):
  store('c79ef4d', 'muloco', tmp_path)
  run = config_lib.resolve(edited('muloco', {'inner.lr': 0.03}))
  outer = dataclasses.replace(run.outer, momentum=0.3)
  run = resume.resumed(dataclasses.replace(run, outer=outer), tmp_path)
  assert (run.inner.lr, run.outer.momentum) == (0.03, 0.3)
  assert run.inner.muon_lr == 0.04


def test_a_dropped_flag_is_not_taken_for_an_earlier_release(train, tmp_path):
  serialization.save(train('muloco', '--config.inner.lr=0.012'), tmp_path)
  assert train('muloco').inner.lr == 0.03


@pytest.mark.integration
@pytest.mark.parametrize(
  ('name', 'settings', 'tensors', 'period', 'fragments'),
  [
    ('lm_1b', {'sync.period': 100}, 1000, 100, 20),
    ('lm_1b', {'sync.period': 36}, 1000, 36, 12),
    ('lm_1b', {'sync.shards': 8}, 1000, 24, 24),
    ('lm_1b', {'preset': 'diloco'}, 1000, 500, 1),
    ('lm_1b', {'model.depth': 1}, 11, 24, 8),
    ('lm_1b_gpu', {'sync.period': 36}, 1000, 36, 18),
    ('lm_1b_gpu', {'sync.shards': 3}, 1000, 48, 24),
    ('lm_moe', {'preset': 'diloco', 'checkpoint.keep_every': 500}, 99, 500, 1),
    ('muloco', {'sync.fragments': 24}, 1000, 24, 24),
    ('muloco', {'sync.block': True, 'sync.overlap': 16}, 1000, 24, 12),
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
  assert 'sync.fragments' not in ''.join(capsys.readouterr())


def test_a_replaced_value_is_reported(capsys):
  run = config_lib.resolve(edited('muloco', {'sync.fragments': 24}))
  assert reported(run, run, capsys).endswith(
    'sync.period is 24, because the shipped value 12 conflicts with your '
    'settings\n'
  )
  run = config_lib.resolve(edited('muloco'))
  assert not reported(run, run, capsys)


def test_the_values_of_the_user_are_never_replaced(train, tmp_path, capsys):
  own = shutil.copy(builtin.FILES['lm_1b'], tmp_path)
  period = '--config.sync.period=100'
  assert train('lm_1b', period, '--config.sync.fragments=12') == 2
  assert train(own, period) == 2
  assert capsys.readouterr().err.count('a divisor of sync.period') == 2


def test_a_codec_object_replaces_the_shipped_codec():
  codec = types.SimpleNamespace(encode=None, decode=None)
  for config in edited('muloco'), config_lib.resolve(edited('muloco')):
    _, run = user_objects.resolve(None, config, {'sync.upload': codec}, None)
    assert 'SimpleNamespace' in run.sync.upload


def test_a_loop_connects_to_an_earlier_run_with_its_config(tmp_path):
  stored = store('c79ef4d', 'muloco', tmp_path)
  assert client._accept(stored, config_lib.resolve(edited('muloco')), {})
  other = config_lib.resolve(edited('muloco', {'inner.lr': 0.5}))
  with pytest.raises(UserError, match=r'inner\.lr'):
    client._accept(stored, other, {})


def test_an_earlier_sweep_keeps_its_runs_and_gives_new_ones_its_values(
  tmp_path,
):
  (tmp_path / 'old').mkdir()
  run = store('c79ef4d', 'muloco', tmp_path / 'old')
  swept = {'launch.runtime': 'virtual', 'metrics.eval_every_steps': 50}
  tree = schema.unflatten(schema.to_flat(run) | swept)
  serialization.save(serialization.build(tree, run.given), tmp_path / 'old')
  planned = design.runs(edited('muloco'), {}, {}, [0, 1], baseline=False)
  old, new = design.continued(planned, tmp_path)
  assert old.folder == 'old' != new.folder
  assert schema.differing_keys(config_lib.resolve(new.config), run) == ('seed',)


def test_the_released_functions_restore_a_config(tmp_path):
  store('234ebf4', 'lm_12b', tmp_path)
  config, _ = files.load('lm_12b')
  text = shipped.restore(config, files.shipped_name(), ['outer.lr'], tmp_path)
  assert text.startswith('lm_12b has changed') and 'inner.rewarm=0' in text
  assert (config.outer.lr, config.outer.momentum) == (0.7, None)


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
