"""Frozen dataclasses that are made twice as fast.

`dataclasses` fills a frozen instance by `object.__setattr__`, which looks each
field up by its name. Every event of a machine makes several of them, so here
`__init__` calls the slots' own setters instead. All else is as it was.
"""

import dataclasses
import typing
from typing import Any, TypeVar

T = TypeVar('T')

ADDED = 'added'  # Key in the metadata of a field.


def added(default: T) -> T:
  """Declares a field that the first release's records do not have.

  The field is left out of messages, tapes and replay digests while it has its
  default, and a record without it is read as having the default.

  Args:
    default: The value that reproduces the behaviour without the field. It must
      never change.
  """
  return dataclasses.field(default=default, metadata={ADDED: True})


@typing.dataclass_transform(frozen_default=True)
def frozen(cls: type[T]) -> type[T]:
  """The same as `dataclasses.dataclass(frozen=True, slots=True)`."""
  made = dataclasses.dataclass(frozen=True, slots=True)(cls)
  names: dict[str, Any] = {}
  arguments, lines = ['self'], []
  for field in dataclasses.fields(made):  # type: ignore[arg-type]
    assert field.default_factory is dataclasses.MISSING, 'a plain default'
    name = field.name
    names[f'set_{name}'] = getattr(made, name).__set__
    names[f'default_{name}'] = field.default
    has_default = field.default is not dataclasses.MISSING
    arguments.append(f'{name}=default_{name}' if has_default else name)
    lines.append(f'  set_{name}(self, {name})')
  head = f'def __init__({", ".join(arguments)}):'
  source = '\n'.join([head, *(lines or ['  pass'])])
  exec(source, names)  # noqa: S102, as `dataclasses` does it
  made.__init__ = names['__init__']  # type: ignore[method-assign]
  return made
