"""Remembers the values that earlier releases had in the shipped configs.

A changed setting carries its earlier value until something assigns to it, also
in copies of the config and in configs that build on it. A run uses the earlier
value if it began with it, or if the current one conflicts with other settings.

The RoPE base of a shipped config is marked in the same way, because it yields to
that of a pretrained model, whereas a user's own value does not.

A shipped config also carries a copy of its values, so that a method can replace them
without a warning. The copy lives in a field that is a reference anyway, because
`ConfigDict.update` and shallow copies treat references differently from values.
"""

from collections.abc import Callable, Iterable, Iterator
import copy
import functools
import pathlib

from ml_collections import ConfigDict
from ml_collections import FieldReference

from diloco_jax.config import builtin
from diloco_jax.config import schema
from diloco_jax.config.method import OWNED
from diloco_jax.config.schema import Revised
from diloco_jax.config.schema import RunConfig
from diloco_jax.options import Value

# The earlier values of each config, by the `sync.revision` of the last release
# that had them. None means that a setting was not set.
_EARLIER: dict[str, dict[int, dict[str, Value]]] = {
  'lm_1b': {
    0: {'outer.lr': None, 'outer.momentum': None},
    1: {'sync.fragments': None},
  },
  'lm_12b': {0: {'inner.rewarm': 0}},
  'lm_1b_gpu': {1: {'sync.fragments': None}},
  'lm_moe': {0: {'inner.rewarm': 0}, 1: {'sync.period': None}},
  'muloco': {
    1: {
      'inner.muon_lr': 0.04,
      'inner.lr': 0.012,
      'inner.min_lr_ratio': 0.1,
      'inner.weight_decay': 0.1,
      'sync.period': 24,
      'sync.upload': 'f32',
      'sync.download': 'f32',
      'outer.momentum': 0.5,
    }
  },
  'quickstart': {0: {'metrics.final_eval_tokens': None, 'sync.overlap': 2}},
  'tiny': {0: {'metrics.final_eval_tokens': None}},
}


class _Field(FieldReference):  # type: ignore[misc]  # It has no types.
  """A field of a ConfigDict whose history ends with the next assignment."""

  revised: Revised | None = None
  is_shipped: bool = False

  def set(self, value: object, type_safe: bool = True) -> None:
    super().set(value, type_safe)
    self.revised = None
    self.is_shipped = False

  def __setstate__(self, state: dict[str, object]) -> None:
    self.__dict__.update(state)  # The base class would drop `revised`.


class _Carrier(FieldReference):  # type: ignore[misc]  # It has no types.
  """The field `sync.revision`, with the shipped values by their paths."""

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


def _remembered(config: ConfigDict) -> ConfigDict:
  carrier = _Carrier(config.sync.revision, int)
  del config.sync['revision']
  # The copy of a reference keeps its formula when the user assigns to the field.
  carrier.shipped = {k: copy.copy(x) for k, x in _fields(config) if k in OWNED}
  config.sync['revision'] = carrier
  return config


def with_values(
  get_config: Callable[[], ConfigDict],
) -> Callable[[], ConfigDict]:
  """Like `with_history`, for a shipped config that no release has changed."""
  if not _is_shipped(get_config):
    return get_config
  return functools.wraps(get_config)(lambda: _remembered(get_config()))


def unchanged(config: ConfigDict) -> set[str]:
  """Returns the settings that still have the values of a shipped config."""
  fields = dict(_fields(config))
  shipped = getattr(fields.get('sync.revision'), 'shipped', {})
  return {k for k, x in shipped.items() if _value(x) == _value(fields.get(k))}


def without_formulas(config: ConfigDict) -> ConfigDict:
  """Returns a copy whose references hold values, so that it can be pickled."""
  made = copy.deepcopy(config)
  for _, field in _fields(made):
    if isinstance(field, _Carrier):
      field.shipped = {k: _value(x) for k, x in field.shipped.items()}
    is_marked = isinstance(field, _Field) and field.is_shipped
    if isinstance(field, FieldReference) and not is_marked:
      field.set(field.get(), type_safe=False)
  return made


def _history(name: str, config: ConfigDict) -> Iterator[Revised]:
  for revision, values in _EARLIER.get(name, {}).items():
    for path, earlier in values.items():
      yield Revised(path, config[path], earlier, revision)


def _mark(config: ConfigDict, path: str, change: Revised | None = None) -> None:
  prefix, _, name = path.rpartition('.')
  section = config[prefix] if prefix else config
  field = _Field(section[name], section.get_type(name))
  field.revised = change
  field.is_shipped = True
  del section[name]
  section[name] = field


def with_history(
  get_config: Callable[[], ConfigDict],
) -> Callable[[], ConfigDict]:
  """Decorates a shipped config. It has no effect in a copy of the file."""
  if not _is_shipped(get_config):
    return get_config
  file = pathlib.Path(get_config.__code__.co_filename).resolve()

  @functools.wraps(get_config)
  def decorated() -> ConfigDict:
    config = get_config()
    for change in _history(file.stem, config):
      _mark(config, change.path, change)
    if 'rope_theta' in config.model:
      _mark(config, 'model.rope_theta')
    return _remembered(config)

  return decorated


def revised(config: ConfigDict) -> Iterator[Revised]:
  """Yields the changed settings that the user has left as they were shipped."""
  for _, field in config.items(preserve_field_references=True):
    if isinstance(field, ConfigDict):
      yield from revised(field)
    elif isinstance(field, _Field) and field.revised:
      yield field.revised


def has_shipped_rope_base(config: ConfigDict) -> bool:
  """Returns whether the user has left a shipped config's RoPE base unchanged."""
  model = config.get('model')
  if not isinstance(model, ConfigDict):
    return False
  field = dict(model.items(preserve_field_references=True)).get('rope_theta')
  return isinstance(field, _Field) and field.is_shipped


def kept(changes: Iterable[Revised], stored: RunConfig) -> list[Revised]:
  """Returns the changes that must be undone to resume the stored run.

  A run from after a change has the earlier value by the user's choice, unless
  the setting was not set at all.
  """
  began = 0 if 'sync.revision' in stored.given else stored.sync.revision
  values = schema.as_given(stored)
  return [
    x
    for x in changes
    if values[x.path] == x.earlier
    and (began <= x.revision or x.earlier is None)
  ]
