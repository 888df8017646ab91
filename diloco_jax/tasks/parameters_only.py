"""A task for a syncer whose islands all bring their own training loop."""

from collections.abc import Iterator
from typing import NoReturn

import jax
import jax.numpy as jnp

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree


class ParametersOnly:
  """Gives a syncer its initial parameters. It has no loss and no data."""

  def __init__(self, params: PyTree, state: PyTree = None):
    """`state` tells `diloco_jax.load` the structure of the model state."""
    self.params, self._state = params, {} if state is None else state

  def init(self, key: jax.Array) -> tuple[PyTree, PyTree]:
    def value(x: PyTree) -> PyTree:
      return jnp.zeros_like(x) if isinstance(x, jax.ShapeDtypeStruct) else x

    return jax.tree.map(value, self.params), jax.tree.map(value, self._state)

  def forget_values(self) -> None:
    """Keeps only the shapes, once the run has stored its initial parameters."""
    self.params = jax.eval_shape(lambda x: x, self.params)

  def loss(self, *args: object) -> NoReturn:
    raise _missing('loss')

  def batches(self, split: str, lease: object) -> Iterator[PyTree]:
    raise _missing('data')


def _missing(what: str) -> UserError:
  problem = Problem(
    'task',
    f'only parameters, without {what}',
    'a task with init, loss and batches',
    'ParametersOnly serves a syncer whose islands call diloco_jax.connect',
  )
  return UserError([problem])
