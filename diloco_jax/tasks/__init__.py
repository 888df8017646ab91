"""What is trained: initial values, loss, data.

`NnxTask` and `LinenTask` make a task of a Flax module; `base.Task` describes
what any task provides.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
  from diloco_jax.tasks.adapters import LinenTask
  from diloco_jax.tasks.adapters import NnxTask

__all__ = ['LinenTask', 'NnxTask']


def __getattr__(name: str) -> object:
  # Every process imports this package, and Flax NNX is slow to import.
  if name not in (*__all__, 'adapters'):
    raise AttributeError(f'module {__name__!r} has no attribute {name!r}')
  adapters = importlib.import_module(f'{__name__}.adapters')
  return getattr(adapters, name, adapters)
