"""Every setting survives storage and the way to a remote island, with any value."""

import contextlib

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.errors import UserError
from diloco_jax.sites import versions
from tests.generated import settings

pytestmark = pytest.mark.integration
EMPTY = {'zero': 0, 'float': 0.0, 'false': False, 'text': '', 'none': None}
VALUES = (*EMPTY.values(), True, -1)


def _variants(task):
  """Yields a setting and a config for each value that the setting's type admits."""
  default = config_lib.resolve(config_lib.default_config(task))
  flat = schema.to_flat(default)
  for path in schema.declarations(task):
    own = [settings.CASES[path].value] if path in settings.CASES else []
    is_shared = path in schema.declarations(tasks.LANGUAGE_MODEL)
    if task != tasks.LANGUAGE_MODEL and is_shared:
      continue
    # The task's name decides which other settings exist.
    for value in [task] if path == 'task' else [*VALUES, *own]:
      if None in (value, flat[path]) or type(value) is type(flat[path]):
        with contextlib.suppress(UserError):
          tree = schema.unflatten(flat | {path: value})
          yield path, serialization.build(tree)


def _has_survived(run, folder):
  text = serialization.to_json(run)  # Unlike ==, it tells 0 from false.
  serialization.save(run, folder)
  try:
    copies = (
      serialization.load(folder),
      versions.read_config(versions.named(text)),
    )
  except UserError:
    return False
  return all(serialization.to_json(x) == text for x in copies)


@pytest.mark.parametrize('task', tasks.OPTIONS)
def test_every_setting(task, tmp_path):
  variants = list(_variants(task))
  assert [x for x, run in variants if not _has_survived(run, tmp_path)] == []
  if task == tasks.LANGUAGE_MODEL:
    assert len(variants) > len(schema.declarations(task))


def test_empty_arguments_of_a_task(tmp_path):
  config = config_lib.default_config()
  config.task = 'tests.generated.tasks:regression'
  config.task_args = EMPTY | {'list': [], 'dict': {}, 'nested': EMPTY}
  assert _has_survived(config_lib.resolve(config), tmp_path)
