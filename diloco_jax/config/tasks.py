"""Settings that differ from task to task: its model and its data."""

import collections
from collections.abc import Iterable, Mapping
import dataclasses
from typing import Any, NamedTuple

from diloco_jax.data.options import DataOptions
from diloco_jax.data.options import ImageOptions
from diloco_jax.data.options import MaskedDataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.models.options import ModelOptions
from diloco_jax.models.options import ResNetOptions
from diloco_jax.options import is_path

LANGUAGE_MODEL = 'language_model'
MASKED_LANGUAGE_MODEL = 'masked_language_model'
IMAGE_CLASSIFICATION = 'image_classification'
CONNECT = 'connect'  # The model comes from the first training loop that joins.


class Sections(NamedTuple):
  """The options classes of the sections `model` and `data` of one task."""

  model: type
  data: type


# A built-in task has an entry here and one in `tasks.built_in.TASKS`.
OPTIONS = {
  LANGUAGE_MODEL: Sections(ModelOptions, DataOptions),
  MASKED_LANGUAGE_MODEL: Sections(ModelOptions, MaskedDataOptions),
  IMAGE_CLASSIFICATION: Sections(ResNetOptions, ImageOptions),
}
NAMES = collections.ChainMap({CONNECT: OPTIONS[LANGUAGE_MODEL]}, OPTIONS)


def sections(task: str) -> Sections:
  """Returns a task's sections; by default a factory gets the language model's."""
  if task not in NAMES and not is_path(task):
    expected = f'one of {", ".join(OPTIONS)}, or module:function'
    raise UserError([Problem('task', str(task), expected, '')])
  return NAMES[LANGUAGE_MODEL if is_path(task) else task]


def closest(paths: Iterable[str]) -> str:
  """Returns the built-in task whose settings best match these dotted paths."""
  given = set(paths)

  def distance(task: str) -> int:
    own = {
      f'{name}.{field.name}'
      for name, cls in OPTIONS[task]._asdict().items()
      for field in dataclasses.fields(cls)
    }
    return len(own ^ given)

  return min(OPTIONS, key=distance)


def _chosen_by_users(section: type) -> set[str]:
  fields = dataclasses.fields(section)
  return {x.name for x in fields if not x.metadata['setting'].is_recorded}


def made_for(config: Mapping[str, Any]) -> tuple[str, list[Problem]]:
  """The task whose settings a configuration has, and a problem if it names
  another one.
  """
  named = config.get('task')
  keys = [config.get(name) for name in Sections._fields]
  # Tasks may have the same settings, so the named one is tried first.
  for task in sorted(OPTIONS, key=lambda x: x != named):
    given = [set(x) if isinstance(x, Mapping) else None for x in keys]
    if given == [_chosen_by_users(x) for x in OPTIONS[task]]:
      if named == task or named not in OPTIONS:
        return task, []
      problem = Problem(
        'task', str(named), f"{task}, for which this configuration's settings are",
        f'start from default_config({named!r})',
      )  # fmt: skip
      return task, [problem]
  return named if named in OPTIONS else LANGUAGE_MODEL, []


def model_problems(flat: Mapping[str, Any]) -> list[Problem]:
  """Settings of a model against each other, by dotted path."""
  problems = []
  width, heads = flat.get('model.width', 0), flat.get('model.heads', 0)
  if heads and not flat.get('model.head_size') and width % (2 * heads):
    problems.append(
      Problem(
        'model.width',
        str(width),
        f'a multiple of 2 * model.heads = {2 * heads}',
        'rotary positions turn pairs of features of a head',
      )
    )
  experts, used = (
    flat.get('model.experts', 0),
    flat.get('model.experts_used', 0),
  )
  if experts and used > experts:
    problems.append(
      Problem(
        'model.experts_used',
        str(used),
        f'at most model.experts = {experts}',
        '',
      )
    )
  if 'model.kv_heads' in flat:
    problems += _transformer_problems(flat)
  return problems


def _transformer_problems(flat: Mapping[str, Any]) -> list[Problem]:
  defaults = dataclasses.asdict(ModelOptions())
  model = {name: flat[f'model.{name}'] for name in defaults}
  wrong = {}  # what is expected instead, by setting
  if model['kv_heads'] and model['heads'] % model['kv_heads']:
    wrong['kv_heads'] = f'a divisor of model.heads = {model["heads"]}'
  if model['head_size'] % 2:
    wrong['head_size'] = 'an even number, because RoPE rotates pairs'
  size, ratio = model['mlp_size'], model['mlp_ratio']
  if ratio != defaults['mlp_ratio'] and size not in (
    0,
    int(model['width'] * ratio),
  ):
    wrong['mlp_ratio'] = f'its default, because model.mlp_size is {size}'
  low = model['rope_low_freq_factor']
  if model['rope_high_freq_factor'] <= low:
    wrong['rope_high_freq_factor'] = (
      f'more than model.rope_low_freq_factor = {low}'
    )
  for name in ('low_freq_factor', 'high_freq_factor', 'original_length'):
    key = f'rope_{name}'
    if model['rope_factor'] == 1 and model[key] != defaults[key]:
      wrong[key] = 'its default, because model.rope_factor=1 turns scaling off'
  return [
    Problem(f'model.{name}', str(model[name]), expected, '')
    for name, expected in wrong.items()
  ]
