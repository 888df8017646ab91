"""The table of the built-in tasks, each of which is imported only when it is made.

An object can only belong to a class whose module is loaded, so asking what a user's
task is imports no model and no text pipeline.
"""

import pkgutil
import sys
from typing import TYPE_CHECKING, TypeGuard

from diloco_jax.host import dependencies

if TYPE_CHECKING:
  from diloco_jax.tasks.image_classification import ImageClassificationTask
  from diloco_jax.tasks.text import TextTask

  Pipeline = TextTask | ImageClassificationTask

# Each also has its settings in `config.tasks.OPTIONS`.
TASKS = {
  'language_model': 'language_model:LanguageModelTask',
  'masked_language_model': 'masked_language_model:MaskedLanguageModelTask',
  'image_classification': 'image_classification:ImageClassificationTask',
}
_TEXT = 'text:TextTask'


def _loaded(*paths: str) -> tuple[type, ...]:
  places = (f'{__package__}.{x}'.split(':') for x in paths)
  found = (
    getattr(sys.modules.get(module), name, None) for module, name in places
  )
  return tuple(filter(None, found))


def load(name: str) -> type:
  """Returns the class of a built-in task."""
  with dependencies.explained():
    found: type = pkgutil.resolve_name(f'{__package__}.{TASKS[name]}')
  return found


def name_of(task: object) -> str:
  """Returns the name of a built-in task, or '' for a subclass or any other task."""
  return next((k for k, x in TASKS.items() if type(task) in _loaded(x)), '')


def is_instance(task: object, name: str) -> bool:
  """Returns whether a task is the built-in one of this name, or derives from it."""
  return isinstance(task, _loaded(TASKS[name]))


def is_text(task: object) -> TypeGuard['TextTask']:
  return isinstance(task, _loaded(_TEXT))


def pipelines() -> tuple[type, ...]:
  """Returns the loaded classes that read data for the built-in tasks."""
  return _loaded(_TEXT, TASKS['image_classification'])


def is_pipeline(task: object) -> TypeGuard['Pipeline']:
  return isinstance(task, pipelines())
