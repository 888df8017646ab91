"""One declaration gives a setting its default, checks, scope and history."""

import dataclasses
import json
import pathlib

import pytest

from diloco_jax import config as config_lib
from diloco_jax import options
from diloco_jax.config import presets
from diloco_jax.config import reference
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.config import validation
from diloco_jax.data.options import DataOptions
from diloco_jax.errors import UserError
from diloco_jax.migrations.settings import ADDED
from diloco_jax.models.options import ModelOptions
from diloco_jax.runs import assembly
from diloco_jax.tasks import built_in
from docs import settings_page
from tests.compatibility import archives

ROOT = pathlib.Path(__file__).resolve().parents[2]
LM = tasks.LANGUAGE_MODEL


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class WithDropout(ModelOptions):
  dropout: float = options.setting(0.1, 'Dropout rate.', options.FRACTION)


def resolve(task=LM, **model):
  config = config_lib.default_config(task)
  config.model.update(model)
  return config_lib.resolve(config)


def test_a_new_setting_keeps_the_hash_of_stored_runs(monkeypatch, tmp_path):
  before = resolve()
  old_hash = schema.config_hash(before)
  serialization.save(before, tmp_path)
  monkeypatch.setitem(
    tasks.OPTIONS, LM, tasks.Sections(WithDropout, DataOptions)
  )
  monkeypatch.setitem(ADDED, 'model.dropout', 0.0)

  assert resolve().model.dropout == 0.1
  with pytest.raises(UserError, match=r'model.dropout: got 1.0; .* and < 1'):
    resolve(dropout=1.0)
  assert schema.is_fixed('model.dropout')
  assert '--config.model.dropout=0.1\n      Dropout' in reference.help_text()
  assert '| `model.dropout` | 0.1 |' in settings_page.markdown()
  stored = serialization.load(tmp_path)
  assert stored.model.dropout == 0.0
  assert schema.config_hash(stored) == old_hash
  assert schema.differing_keys(stored, resolve()) == ('model.dropout',)


@pytest.mark.parametrize('model', [ModelOptions, WithDropout])
def test_a_new_task_is_two_entries(monkeypatch, model):
  monkeypatch.setitem(tasks.OPTIONS, 'new', tasks.Sections(model, DataOptions))
  monkeypatch.setattr(built_in, 'load', {'new': lambda *x: x}.get)

  run = resolve('new', depth=3)
  assert assembly.make_task(run) == (model(depth=3), DataOptions(), 0)
  assert serialization.from_json(serialization.to_json(run)) == run
  assert '--config.task=new' in reference.help_text('new')


def test_exactly_the_settings_added_since_the_release_say_so():
  path = archives.shared('v0_1_0') / 'run/config.json'
  released = schema.flatten(json.loads(path.read_text('utf-8'))['config'])
  new = schema.declarations(LM).keys() - released.keys()
  assert new == ADDED.keys() & schema.declarations(LM).keys()


def test_the_presets_fill_in_the_settings_that_are_left_to_them():
  declared = schema.declarations(LM).items()
  left = {path for path, x in declared if x.derived == options.PRESET}
  assert left == set(presets.PRESET_PATHS)


def test_a_setting_has_the_same_scope_in_every_task():
  scopes = {}
  for task in tasks.OPTIONS:
    for path, x in schema.declarations(task).items():
      assert scopes.setdefault(path, x.scope) == x.scope, path
  assert scopes['data.sequence'] == scopes['inner.beta1'] == options.RUN
  assert scopes['inner.lr'] == scopes['outer.lr'] == options.ADJUSTABLE
  assert scopes['data.batch'] == scopes['mesh.fsdp'] == options.ISLAND
  assert scopes['launch.transport.queue_max'] == options.ISLAND
  assert scopes['checkpoint.keep'] == options.CHANGEABLE


def test_the_page_is_current():
  page = (ROOT / 'docs/configuration.md').read_text('utf-8')
  command = 'python -m docs.settings_page > docs/configuration.md'
  assert page == settings_page.markdown(), f'Run: {command}'


def test_an_unknown_task_is_a_user_error():
  with pytest.raises(UserError, match='one of language_model'):
    config_lib.default_config('langage_model')


@pytest.mark.parametrize(
  ('typed', 'meant'),
  [
    ('inner.learning_rate', 'inner.lr'),
    ('outer.learning_rate', 'outer.lr'),
    ('batch_size', 'data.batch'),
    ('data.seq_len', 'data.sequence'),
  ],
)
def test_the_usual_names_of_settings_are_recognized(typed, meant):
  known = schema.declarations(tasks.LANGUAGE_MODEL)
  assert validation.nearest(typed, known) == meant
