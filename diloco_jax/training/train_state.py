"""Everything that an island's training consists of, apart from its parameters.

The parameters are separate because merges change them between steps. A state is never
modified. A step returns the next one, and donates the arrays of the old one, which
must not be read again. Only the training thread uses it.

Its *extra* is the part that checkpoints store and that a peer sends to a newcomer. A
start keeps only its optimizer state, model state and key.
"""

from typing import NamedTuple

import numpy as np

from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.training import gradient_limit

Extra = dict[str, PyTree]


class TrainState(NamedTuple):
  """The state of one island between two inner steps.

  Attributes:
    optimizer: The inner optimizer's state.
    model: The model's state, such as running statistics.
    key: The data of the run's random key, in a form that NumPy can store.
    step: The global step at the island's start, plus its own steps since.
    warmup: The first step and the length of a newcomer's learning rate warm-up.
    island: Its index, which gives it random numbers of its own.
    progress: The run's progress. Without it, schedules follow `step`.
    gradient_history: The reference of `gradient_limit`, or None without a limit.
  """

  optimizer: PyTree = None
  model: PyTree = None
  key: np.ndarray | None = None
  step: int = 0
  warmup: tuple[int, int] = (0, 0)
  island: int = 0
  progress: m.Progress | None = None
  gradient_history: gradient_limit.History | None = None

  def as_extra(self) -> Extra:
    """Returns the stored part, without copying its arrays."""
    return {
      'optimizer': self.optimizer,
      'state': self.model,
      'key': self.key,
      'index': self.step,
      'ramp': self.warmup,
    }

  def with_extra(self, extra: Extra) -> 'TrainState':
    """Returns this state with another stored part."""
    first, length = extra['ramp']
    return self._replace(
      optimizer=extra['optimizer'],
      model=extra['state'],
      key=np.asarray(extra['key']),
      step=int(extra['index']),
      warmup=(int(first), int(length)),
    )
