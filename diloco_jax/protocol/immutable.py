"""Immutable records for messages, actions and states.

Messages and actions are `frozen` dataclasses. The states have dozens of fields
of which an event changes a few, so a `Record` keeps them in its instance
dictionary, which is cheap to copy.
"""

import dataclasses
import typing
from typing import Any, Self

_new = object.__new__
_set = object.__setattr__


@typing.dataclass_transform(frozen_default=True)
class Record:
  """Base of the states: fields are declared as in a `NamedTuple`."""

  _names: dict[str, None]
  _defaults: dict[str, Any]

  def __init_subclass__(cls) -> None:
    cls._names = dict.fromkeys(cls.__annotations__)
    cls._defaults = {x: vars(cls)[x] for x in cls._names if x in vars(cls)}
    for name in cls._defaults:
      delattr(cls, name)

  def __init__(self, *args: Any, **fields: Any) -> None:
    given = {**dict(zip(self._names, args, strict=False)), **fields}
    values = self._defaults | given
    if (
      len(given) != len(args) + len(fields)
      or values.keys() != self._names.keys()
    ):
      raise TypeError(f'{type(self).__name__}: {args} {fields}')
    _set(self, '__dict__', {name: values[name] for name in self._names})

  def _replace(self, **fields: Any) -> Self:
    """The same record with some fields changed."""
    return replaced(self, fields)

  def __setattr__(self, name: str, value: Any) -> None:
    raise AttributeError(f'{type(self).__name__} is frozen: {name}')

  def __eq__(self, other: object) -> bool:
    return type(self) is type(other) and self.__dict__ == other.__dict__

  __hash__ = None  # type: ignore[assignment]

  def __repr__(self) -> str:
    fields = ', '.join(f'{k}={v!r}' for k, v in self.__dict__.items())
    return f'{type(self).__name__}({fields})'


def replaced[T: Record](record: T, fields: dict[str, Any]) -> T:
  """`_replace` for fields that are in a dict already."""
  changed = _new(type(record))
  known = record.__dict__
  values = known | fields
  # Copies and attribute reads are faster than with the instance's own dictionary.
  _set(changed, '__dict__', values)
  assert len(values) == len(known), f'{type(record).__name__}: {fields.keys()}'
  return changed


ADDED = 'added'  # Key in the metadata of a field.


def added[C](default: C) -> C:
  """Declares a field that messages and event logs omit while it has its default.

  Args:
    default: The value of the field in a record that lacks it. Stored logs rely on
      it, so it must never change.
  """
  return dataclasses.field(default=default, metadata={ADDED: True})


@typing.dataclass_transform(frozen_default=True)
def frozen[C](cls: type[C]) -> type[C]:
  """The same as `dataclasses.dataclass(frozen=True, slots=True)`."""
  return dataclasses.dataclass(frozen=True, slots=True)(cls)
