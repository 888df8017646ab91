"""Converts between the forms in which callers may pass a configuration."""

import copy
import dataclasses

from ml_collections import ConfigDict
from ml_collections import FieldReference
from ml_collections import FrozenConfigDict

from diloco_jax.config import builder
from diloco_jax.config import schema
from diloco_jax.config import task_args
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

type AnyConfig = ConfigDict | RunConfig


class _WithoutNumpy(FieldReference):  # type: ignore[misc]  # It has no types.
  """A reference that converts the value of another whenever it is read."""

  def get(self) -> object:
    return task_args.without_numpy(super().get())


def _convert(section: ConfigDict, name: str) -> None:
  """Replaces a NumPy value. A reference stays lazy, since a sweep can change it."""
  field = dict(section.items(preserve_field_references=True))[name]
  if isinstance(field, FieldReference):
    field.set(_WithoutNumpy(copy.copy(field)), type_safe=False)
    return
  with section.ignore_type():
    section[name] = task_args.without_numpy(field)


def resolved(config: AnyConfig) -> RunConfig:
  return builder.resolve(config) if isinstance(config, ConfigDict) else config


def editable(config: AnyConfig) -> ConfigDict:
  """Returns a mutable copy without NumPy values, or raises UserError."""
  if isinstance(config, RunConfig):
    return _unresolved(config)
  if isinstance(config, FrozenConfigDict):
    config = config.as_configdict()
  made = copy.deepcopy(config)
  for path, value in schema.flatten(made.to_dict()).items():
    if hasattr(value, 'tolist'):
      prefix, _, name = path.rpartition('.')
      _convert(made[prefix] if prefix else made, name)
  return made


def _unresolved(run: RunConfig) -> ConfigDict:
  config = builder.default_config(run.task)
  config.update(schema.unflatten(schema.as_given(run)))
  default = builder.resolve(config).inner
  for name in (
    'lr',
    'muon_lr',
  ):  # It may stem from a shipped config or a stored run.
    if getattr(default, name) != getattr(run.inner, name):
      config.inner[name] = getattr(run.inner, name)
  made = builder.resolve(config)
  # The rates of a method are now named, which changes only their record.
  inner = dataclasses.replace(made.inner, lr_reason=run.inner.lr_reason)
  if dataclasses.replace(made, inner=inner, given=run.given) != run:
    got = (
      'a resolved config whose own settings cannot be told from derived ones'
    )
    raise UserError([Problem('config', got, 'the ConfigDict behind it', '')])
  return config
