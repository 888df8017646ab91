"""The runtimes that a setting declares decide its warning and its documentation."""

import dataclasses
import importlib

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import presets
from diloco_jax.config import reference
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.config import unused
from diloco_jax.sweeps import design
from docs import settings_page

RUNTIMES = ('processes', 'threads', 'virtual', 'one_program')


def _config(settings):
  config = config_lib.default_config()
  config.update_from_flattened_dict(settings)
  return config


def _named(run, runtime):
  """Returns the settings that are reported to have no effect on a runtime."""
  launch = dataclasses.replace(run.launch, runtime=runtime)
  lines = unused.warnings(dataclasses.replace(run, launch=launch))
  ending = f' no effect with launch.runtime={runtime}.'
  found = [x.removesuffix(ending) for x in lines if x.endswith(ending)]
  return found[0].rpartition(' ')[0].split(', ') if found else []


def _other(value, declared):
  if declared.kind is bool:
    return not value
  if declared.kind is str:
    choices = declared.allowed if not hasattr(declared.allowed, 'low') else 'x'
    return next(x for x in choices if x not in (value, declared.everywhere))
  return value + 2


@pytest.mark.parametrize('task', tasks.OPTIONS)
def test_declarations_name_real_runtimes(task):
  for path, x in schema.declarations(task).items():
    if x.runtimes.startswith('not '):
      assert x.runtimes.removeprefix('not ') in RUNTIMES, path
    elif x.runtimes != 'all':
      assert set(x.runtimes.split(', ')) < set(RUNTIMES), path
    assert x.acts_on('ray') == x.acts_on('processes')


@pytest.mark.parametrize('task', tasks.OPTIONS)
def test_each_setting_is_named_exactly_where_it_has_no_effect(task):
  plain = config_lib.resolve(config_lib.default_config(task))
  declared = schema.declarations(task)
  limited = {k: x for k, x in declared.items() if x.runtimes != 'all'}
  flat = schema.to_flat(plain)
  flat |= {k: _other(flat[k], x) for k, x in limited.items()}
  given = tuple(x for x in schema.GIVEN_PATHS if x in limited)
  run = serialization.build(schema.unflatten(flat), given)
  for runtime in RUNTIMES:
    expected = [k for k, x in limited.items() if not x.acts_on(runtime)]
    assert expected and _named(run, runtime) == expected


@pytest.mark.parametrize(
  ('path', 'value', 'ignoring'),
  [
    ('chaos', 'faults.py', ['threads', 'one_program']),
    ('data.workers', 2, ['virtual']),
    ('launch.island_checkpoints', False, ['virtual', 'one_program']),
    ('launch.restart.tries_max', 2, ['virtual', 'one_program']),
    ('launch.transport.queue_max', 2, ['threads', 'virtual', 'one_program']),
    ('metrics.eval_every_s', 5.0, ['virtual']),
    ('metrics.eval_every_s', 0.0, []),
    ('metrics.eval_on', 'evaluator', []),
    ('metrics.status_port', 8080, []),
  ],
)
def test_the_runtimes_that_ignore_a_value(path, value, ignoring):
  run = config_lib.resolve(_config({path: value}))
  assert [x for x in RUNTIMES if _named(run, x) == [path]] == ignoring


@pytest.mark.parametrize('preset', presets.PRESETS)
def test_the_values_of_a_preset_are_not_named(preset):
  run = config_lib.resolve(_config({'preset': preset}))
  assert not any(_named(run, x) for x in RUNTIMES)


@pytest.mark.parametrize('name', ['quickstart', 'resnet18_digits', 'lm_12b'])
def test_the_values_of_a_shipped_config_are_not_named(name):
  module = importlib.import_module(f'diloco_jax.config.builtin.{name}')
  run = config_lib.resolve(module.get_config())
  assert not any(_named(run, x) for x in ('processes', 'threads', 'virtual'))


@pytest.mark.integration
@pytest.mark.parametrize('runtime', RUNTIMES)
def test_the_values_of_a_method_are_not_named(runtime):
  for method in 'decoupled_diloco', 'muloco', 'parallel_adamw', 'fedbuff':
    config = _config({'method': method, 'launch.runtime': runtime})
    assert not _named(config_lib.resolve(config), runtime)


def test_the_values_that_follow_from_a_trace_are_not_named(tmp_path):
  trace = tmp_path / 'trace.csv'
  trace.write_text('seconds,count\n0,1\n8,6\n')
  run = config_lib.resolve(_config({'chaos': str(trace)}))
  assert _named(run, 'threads') == ['chaos']
  assert not _named(run, 'virtual')


@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
def test_the_values_that_a_sweep_adds_are_not_named(runtime):
  config = _config({'launch.runtime': runtime})
  arm, baseline = design.runs(config, {}, {}, [0], baseline=True)
  for run in arm, baseline:
    assert not _named(config_lib.resolve(run.config), runtime)


def test_a_sweep_in_one_program_accepts_what_it_always_has():
  arm = {
    'chaos': '', 'chaos_speedup': 0.0, 'sync.shards': 1, 'sync.token_budget': -1,
    'checkpoint.wall_every_s': 5.0,
  }  # fmt: skip
  config = _config({'launch.runtime': 'one_program'})
  (run,) = design.runs(config, {}, {'a': arm}, [0], baseline=False)
  assert run.settings == arm


def test_the_reference_names_the_runtimes_unless_they_are_all():
  page = settings_page.markdown()
  assert '| Number of checkpoints to keep. | not virtual |\n' in page
  assert '| Write TensorBoard event files. |\n' in page
  assert 'runtimes: not virtual' in ' '.join(reference.help_text().split())
