"""What is trained: initial values, loss, data.

`NnxTask` and `LinenTask` make a task of a Flax module; `base.Task` describes
what any task provides.
"""

from diloco_jax.tasks.adapters import LinenTask
from diloco_jax.tasks.adapters import NnxTask

__all__ = ['LinenTask', 'NnxTask']
