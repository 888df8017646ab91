"""Lowers a program once for all runs that trace to it, because tracing is much faster."""

from collections.abc import Callable, Iterator
import hashlib

import jax
from jax.extend import core
import numpy as np

from diloco_jax.pytrees import PyTree
from diloco_jax.runs.assembly import programs
from diloco_jax.sweeps import reuse

_KEPT_MAX, _CHARACTERS_MAX = 32, 2**22
# Each trace makes new derivative rules for these, which their lowering ignores.
_WITH_RULES = ('custom_jvp_call', 'custom_vjp_call')


def _parts(value: object, seen: dict[int, int]) -> Iterator[object]:
  """Yields all that a jaxpr consists of, unlike its text, which omits constants."""
  if isinstance(value, (tuple, list)):
    yield type(value), len(value)
    for item in value:
      yield from _parts(item, seen)
  elif isinstance(value, core.Var):
    yield seen.setdefault(id(value), len(seen)), value.aval
  elif isinstance(value, core.Literal):
    yield value.aval, _digest(value.val)
  elif isinstance(value, core.JaxprEqn):
    params = value.params
    if value.primitive.name in _WITH_RULES:
      params = {'call_jaxpr': params['call_jaxpr']}
    yield value.primitive, value.ctx
    yield from _parts((value.invars, value.outvars, *params.items()), seen)
  elif isinstance(value, (core.Jaxpr, core.ClosedJaxpr)):
    is_new = id(value) not in seen
    yield seen.setdefault(id(value), len(seen))
    if is_new:
      yield from map(_digest, getattr(value, 'consts', ()))
      x = value.jaxpr if isinstance(value, core.ClosedJaxpr) else value
      yield from _parts((x.constvars, x.invars, x.eqns, x.outvars), seen)
  else:
    yield type(value), value


def _digest(constant: object) -> bytes:
  return hashlib.sha256(np.asarray(constant).tobytes()).digest()


def text(function: Callable[..., PyTree], *arguments: PyTree) -> str:
  """Returns the text of a function's lowered program."""
  traced = jax.jit(lambda *x: function(*x)).trace(*arguments)
  placed = [getattr(x, 'sharding', None) for x in jax.tree.leaves(arguments)]
  about = placed, traced.out_tree, repr(jax.config.values)
  try:
    key = tuple(_parts((traced.jaxpr, about), {}))
    found = reuse.lowered.get(key)
  except Exception:  # Such as for a random key among the constants.
    return str(traced.lower().as_text())
  found = found or traced.lower().as_text()
  # The key of a callback would keep its task alive.
  if len(found) <= _CHARACTERS_MAX and not programs.calls_python(found):
    if len(reuse.lowered) >= _KEPT_MAX:
      reuse.lowered.clear()
    reuse.lowered[key] = found
  return found
