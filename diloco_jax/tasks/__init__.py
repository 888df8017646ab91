"""What is trained: initial values, loss, data.

`NnxTask` and `LinenTask` make a task of a Flax module; `base.Task` describes
what any task provides.
"""

import importlib
import importlib.util
from typing import TYPE_CHECKING

from diloco_jax.host import dependencies

__all__ = ['LinenTask', 'NnxTask']

if TYPE_CHECKING:
  from diloco_jax.tasks.adapters import LinenTask
  from diloco_jax.tasks.adapters import NnxTask
else:  # A task without Flax need not import it.

  def __getattr__(name: str) -> object:
    path = f'{__name__}.{"adapters" if name in __all__ else name}'
    if name.startswith('_') or not importlib.util.find_spec(path):
      raise AttributeError(f'module {__name__!r} has no attribute {name!r}')
    with dependencies.explained():
      module = importlib.import_module(path)
    return getattr(module, name) if name in __all__ else module
