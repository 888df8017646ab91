"""The scales on which `diloco_jax.tune` searches a hyperparameter."""

import math
from typing import NamedTuple


class Log(NamedTuple):
  """A positive value, such as a learning rate, that is searched by factors.

  Attributes:
    start: The first value to try. By default, it is the one that the run would use.
    high: The largest value that makes sense.
    follows: Another tuned value. This one then changes by the same factor, and costs
      no trials.
    whole: Whether the value is only doubled and halved, as an integer. An integer
      setting such as `sync.period` always is, and so is a method's argument that is
      annotated as `int`.

  Example:
    >>> arm = {'method': 'diloco', 'sync.period': diloco_jax.methods.Log(start=8)}
  """

  start: float | None = None
  high: float = math.inf
  follows: str = ''
  whole: bool = False


class Momentum(NamedTuple):
  """A value x from 0 to below 1, for which 1 - x is searched by factors.

  Attributes:
    start: The first value to try. By default, it is the one that the run would use.

  Example:
    >>> arm = {'outer.momentum': diloco_jax.methods.Momentum(start=0.5)}
  """

  start: float | None = None


Scale = Log | Momentum
