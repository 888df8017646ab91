"""Calls a user's function with every keyword argument that it accepts."""

from collections.abc import Callable
import copy
import functools
import inspect
import re
import traceback
import types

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
  try:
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
  finally:
    errors.clear()  # Their tracebacks would keep the callers' arrays alive.


def _depth(error: Exception) -> int:
  return len(traceback.extract_tb(error.__traceback__))


def _opened(name: str, value: PyTree) -> PyTree:
  """Applies `accepting` to the optimizers that a wrapper keeps under this name."""
  if isinstance(value, optax.GradientTransformation):
    return accepting(value)
  if name == 'inner_factory':  # Of `inject_hyperparams`.
    return lambda *args, **kwargs: accepting(value(*args, **kwargs))
  if type(value) is dict:
    return {k: _opened('', x) for k, x in value.items()}
  if type(value) in (list, tuple):
    return type(value)(_opened('', x) for x in value)
  return value


def _with_accepting_parts(
  update: Callable[..., PyTree],
) -> Callable[..., PyTree]:
  """Returns a copy of the update of one of Optax's wrappers, or `update` itself."""
  if not str(getattr(update, '__module__', '')).startswith('optax.'):
    return update
  if isinstance(update, types.MethodType):
    owner = copy.copy(update.__self__)
    vars(owner).update(_opened('', vars(owner)))
    return types.MethodType(update.__func__, owner)
  if not isinstance(update, types.FunctionType) or not update.__closure__:
    return update
  code, cells = update.__code__, []
  for name, cell in zip(code.co_freevars, update.__closure__, strict=True):
    try:
      cells.append(types.CellType(_opened(name, cell.cell_contents)))
    except ValueError:  # The variable has no value.
      cells.append(cell)
  made = types.FunctionType(
    code, update.__globals__, None, update.__defaults__, tuple(cells)
  )
  made.__kwdefaults__ = update.__kwdefaults__
  return made


def accepting(
  tx: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
  """Returns an optimizer that takes any keyword arguments.

  Each part of a chain, or of another wrapper of Optax, gets those that it accepts.
  Optax itself offers all of them to a part, or none.
  """
  code = getattr(tx.update, '__code__', None)
  if code is _CHAIN.__code__:
    links = inspect.getclosurevars(tx.update).nonlocals['update_fns']
    parts = (accepting(optax.GradientTransformation(tx.init, x)) for x in links)
    update = optax.chain(*parts).update
  elif code is _DROPPING.__code__:
    update = accepting(inspect.getclosurevars(tx.update).nonlocals['tx']).update
  else:
    update = functools.partial(call, _with_accepting_parts(tx.update))
  return optax.GradientTransformationExtraArgs(tx.init, update)
