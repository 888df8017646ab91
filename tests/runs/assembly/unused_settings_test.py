"""A setting that cannot take effect is reported, and no other is."""

import importlib
import re

import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import schema
from diloco_jax.config import tasks
from diloco_jax.config import unused
from diloco_jax.host import extensions
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import unused_settings
from experiments import in_process
from tests.migrations import earlier


def resolved(settings):
  config = config_lib.default_config()
  config.update_from_flattened_dict(settings)
  return config_lib.resolve(config)


class Lazy:
  """Reads its settings as late as it can."""

  def __init__(self, config):
    self.config = config

  def init(self, key):
    return {'w': jnp.zeros(self.config.model.width)}, {}

  def loss(self, params, state, batch, key, train):
    return params['w'].sum() * self.config.model.balance, (state, {})

  def batches(self, split, lease):
    data = self.config.data
    while split == 'train':
      yield {'x': np.zeros((data.batch, data.sequence))}


@pytest.mark.parametrize(
  ('settings', 'needs'),
  [
    ({'outer.buffer': 2}, {'outer.rule': 'delayed_nesterov'}),
    ({'outer.restart_every': 5}, {'outer.momentum': 0.9}),
    (
      {'sync.error_feedback': True, 'sync.adopt': 'overwrite'},
      {'sync.upload': 'int4'},
    ),
    ({'model.capacity': 2.0}, {'model.experts': 4}),
    ({'model.remat_policy': 'matmuls'}, {'model.remat': True}),
    ({'data.end_token': 0}, {'data.mask_documents': True}),
    ({'data.stall_s': 3.0}, {'data.workers': 1}),
    ({'metrics.profile_island': 1}, {'metrics.profile_steps': '1:2'}),
    ({'launch.ray_cpus': 2.0}, {'launch.runtime': 'ray'}),
  ],
)
def test_a_setting_that_needs_another(settings, needs):
  (line,) = unused.warnings(resolved(settings))
  assert line.startswith(f'{next(iter(settings))} has no effect without')
  assert next(iter(needs)) in line
  assert not unused.warnings(resolved(settings | needs))


@pytest.mark.parametrize('name', ['quickstart', 'async_diloco', 'moe_tiny'])
def test_built_in_configs_get_no_warning(name, capsys):
  module = importlib.import_module(f'diloco_jax.config.builtin.{name}')
  run = config_lib.resolve(module.get_config())
  unused_settings.warn(run, assembly.make_task(run))
  assert not capsys.readouterr().err


def test_virtual_time_has_no_mfu(capsys):
  run = resolved({'mesh.peak_tflops': 1.0, 'steps': 2, 'islands': 1})
  in_process.run_in_virtual_time(Lazy(run), run, evaluate=False)
  assert 'mesh.peak_tflops has no effect' in capsys.readouterr().err


def test_a_factory_may_read_any_setting_of_its_task(capsys):
  run = resolved({
    'task': extensions.register('task', Lazy),
    'model.balance': 0.5, 'data.limit': 3, 'data.stall_s': 3.0,
  })  # fmt: skip
  unused_settings.warn(run, assembly.make_task(run))
  (line,) = capsys.readouterr().err.splitlines()
  assert line == 'warning: data.stall_s has no effect without data.workers.'


@pytest.mark.parametrize('task', tasks.OPTIONS)
def test_needs_name_real_settings_and_values(task):
  declared = schema.declarations(task)
  conditions = [
    x for s in declared.values() for n in s.needs for x in n.split(' or ')
  ]
  assert len(conditions) > 10
  for condition in conditions:
    path, *values = re.split('!?=', condition)
    other = declared[path]
    for value in values:
      if other.kind is bool:
        assert value in ('true', 'false'), condition
      else:
        assert other.kind(value) in other.allowed, condition


def test_settings_that_a_task_object_does_not_have(capsys):
  task = assembly.make_task(resolved({'model.width': 32}))
  unused_settings.warn(resolved({'model.width': 32, 'model.depth': 5}), task)
  (line,) = capsys.readouterr().err.splitlines()
  assert line.startswith('warning: model.depth has no effect on a task object')


def test_the_reader_of_an_earlier_run_acts_on_a_task_object(capsys):
  unused_settings.warn(
    earlier.loaded(resolved({}), 8, {'data.reader': 3}), Lazy(resolved({}))
  )
  assert not capsys.readouterr().err
