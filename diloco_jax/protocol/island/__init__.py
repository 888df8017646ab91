"""The island's state machine and its rules."""

import importlib
import importlib.util


def __getattr__(name: str) -> object:
  """Offers the names of `machine`, such as `react` and `initial`."""
  if name.startswith('__') or importlib.util.find_spec(f'{__name__}.{name}'):
    raise AttributeError(f'module {__name__!r} has no attribute {name!r}')
  return getattr(importlib.import_module(f'{__name__}.machine'), name)
