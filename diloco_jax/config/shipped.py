"""Tells the values of a shipped config from those that the user has chosen.

The RoPE base and the learning rates of a shipped config are marked until something
assigns to them, also in copies of the config and in configs that build on it. They yield
to those of a pretrained model, whereas a user's own values do not.

A shipped config also carries a copy of its values, so that a method can replace them
without a warning. The copy lives in a field that is a reference anyway, because
`ConfigDict.update` and shallow copies treat references differently from values.
"""

from collections.abc import Callable, Iterator, Set
import copy
import functools
import pathlib

from ml_collections import ConfigDict
from ml_collections import FieldReference

from diloco_jax.config import builtin
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.method import OWNED
from diloco_jax.errors import UserError
from diloco_jax.migrations import settings as migrations
from diloco_jax.options import Value


class _Field(FieldReference):  # type: ignore[misc]  # It has no types.
  """A field of a ConfigDict whose mark ends with the next assignment."""

  is_shipped: bool = False

  def set(self, value: object, type_safe: bool = True) -> None:
    super().set(value, type_safe)
    self.is_shipped = False

  def __setstate__(self, state: dict[str, object]) -> None:
    self.__dict__.update(state)  # The base class would drop the mark.


class _Carrier(FieldReference):  # type: ignore[misc]  # It has no types.
  """The field `sync.tensors`, with the shipped values by their paths."""

  shipped: dict[str, object]

  def __setstate__(self, state: dict[str, object]) -> None:
    self.__dict__.update(state)


def _fields(
  config: ConfigDict, prefix: str = ''
) -> Iterator[tuple[str, object]]:
  for name, field in config.items(preserve_field_references=True):
    if isinstance(field, ConfigDict):
      yield from _fields(field, schema.join(prefix, name))
    else:
      yield schema.join(prefix, name), field


def _value(field: object) -> object:
  return field.get() if isinstance(field, FieldReference) else field


def _is_shipped(get_config: Callable[[], ConfigDict]) -> bool:
  folder = pathlib.Path(get_config.__code__.co_filename).resolve().parent
  return folder == pathlib.Path(builtin.__file__).resolve().parent


def _mark(section: ConfigDict, name: str) -> None:
  given = dict(section.items(preserve_field_references=True))[name]
  field = _Field(copy.copy(given), float)
  field.is_shipped = True
  del section[name]
  section[name] = field


def _remembered(config: ConfigDict) -> ConfigDict:
  for name in 'lr', 'muon_lr':
    if config.inner[name] is not None and not config.init_from:
      _mark(config.inner, name)
  carrier = _Carrier(config.sync.tensors, str)
  del config.sync['tensors']
  # The copy of a reference keeps its formula when the user assigns to the field.
  carrier.shipped = {
    k: copy.copy(x)
    for k, x in _fields(config)
    if k in {*OWNED, *migrations.SHIPPED_PATHS, 'model.width'}
  }
  config.sync['tensors'] = carrier
  return config


def with_values(
  get_config: Callable[[], ConfigDict],
) -> Callable[[], ConfigDict]:
  """Decorates a shipped config. It has no effect in a copy of the file."""
  if not _is_shipped(get_config):
    return get_config
  return functools.wraps(get_config)(lambda: _remembered(get_config()))


def with_history(
  get_config: Callable[..., ConfigDict],
) -> Callable[..., ConfigDict]:
  """Like `with_values`, and marks the RoPE base."""
  if not _is_shipped(get_config):
    return get_config

  @functools.wraps(get_config)
  def decorated(*arguments: str) -> ConfigDict:
    config = get_config(*arguments)
    if 'rope_theta' in config.model:
      _mark(config.model, 'rope_theta')
    return _remembered(config)

  return decorated


def unchanged(config: ConfigDict) -> set[str]:
  """Returns the settings that still have the values of a shipped config."""
  fields = dict(_fields(config))
  shipped = getattr(fields.get('sync.tensors'), 'shipped', {})
  return {k for k, x in shipped.items() if _value(x) == _value(fields.get(k))}


def as_stored(
  config: ConfigDict, flags: Set[str], workdir: pathlib.Path | None
) -> dict[str, Value]:
  """Returns the shipped values that were different when a stored run began."""
  if workdir is None:
    return {}
  try:
    run = serialization.load(workdir)
  except (UserError, OSError):  # The run is new, or a later check refuses it.
    return {}
  values = {path: config[path] for path in unchanged(config) - flags}
  return migrations.as_shipped_then(values, schema.as_given(run), run.migrated)


def without_formulas(config: ConfigDict) -> ConfigDict:
  """Returns a copy whose references hold values, so that it can be pickled."""
  made = copy.deepcopy(config)
  for _, field in _fields(made):
    if isinstance(field, _Carrier):
      field.shipped = {k: _value(x) for k, x in field.shipped.items()}
    is_marked = isinstance(field, _Field) and field.is_shipped
    if isinstance(field, FieldReference):
      field.set(field.get(), type_safe=False)
    if isinstance(field, _Field):
      field.is_shipped = is_marked
  return made


def marked(config: ConfigDict) -> set[str]:
  """Returns the marked settings, to which the user has assigned nothing."""
  fields = _fields(config)
  return {k for k, x in fields if isinstance(x, _Field) and x.is_shipped}
