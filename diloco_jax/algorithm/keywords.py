"""Calls a user's function with every keyword argument that it accepts."""

from collections.abc import Callable
import functools
import inspect
import re
import traceback

import jax.numpy as jnp
from jax.typing import ArrayLike
import optax

from diloco_jax.pytrees import PyTree

_REFUSAL = re.compile(
  r"got (?:an unexpected keyword|multiple values for) argument '(\w+)'"
)
_CHAIN = optax.chain(optax.identity()).update
_DROPPING = optax.with_extra_args_support(optax.identity()).update


def place(island: ArrayLike, islands: int) -> dict[str, PyTree]:
  """Returns `island` and `islands`. A later index takes an earlier one's place."""
  return {
    'island': jnp.asarray(island, jnp.int32) % islands,
    'islands': islands,
  }


def of_a_step() -> dict[str, PyTree]:
  """Returns examples of the arguments that an inner optimizer gets in a step."""
  counts = dict.fromkeys(('index', 'island'), jnp.int32(0))
  return counts | dict.fromkeys(('value', 'progress'), jnp.float32(0))


def call(
  function: Callable[..., PyTree], /, *args: PyTree, **offers: PyTree
) -> PyTree:
  """Offers all keyword arguments, and withdraws each one that Python refuses.

  A signature would not do, because wrappers pass `**kwargs` on to other functions.
  """
  if getattr(function, '__module__', None) == 'builtins':
    return function(*args)
  bound = getattr(function, 'keywords', ())  # By `functools.partial`.
  offers = {name: x for name, x in offers.items() if name not in bound}
  errors = []
  while True:
    try:
      return function(*args, **offers)
    except TypeError as error:
      errors.append(error)
    refused = _REFUSAL.search(str(errors[-1]))
    if refused is None or refused[1] not in offers:
      # The deepest error is the function's own, if one was taken for a refusal.
      raise max(reversed(errors), key=_depth)
    del offers[refused[1]]


def _depth(error: Exception) -> int:
  return len(traceback.extract_tb(error.__traceback__))


def accepting(
  tx: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
  """Returns an optimizer that takes any keyword arguments.

  Each link of an `optax.chain` gets those that it accepts, whatever the others do.
  """
  code = getattr(tx.update, '__code__', None)
  if code is _CHAIN.__code__:
    links = inspect.getclosurevars(tx.update).nonlocals['update_fns']
    parts = (accepting(optax.GradientTransformation(tx.init, x)) for x in links)
    update = optax.chain(*parts).update
  elif code is _DROPPING.__code__:
    update = accepting(inspect.getclosurevars(tx.update).nonlocals['tx']).update
  else:
    update = functools.partial(call, tx.update)
  return optax.GradientTransformationExtraArgs(tx.init, update)
