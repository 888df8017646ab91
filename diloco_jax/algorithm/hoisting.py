"""Turns the scalar constants of a function into an argument.

An optimizer's hyperparameters are constants of its trace, so each value would need its
own compiled program. With the constants as an argument, all values share one.
"""

from collections.abc import Callable, Hashable, Iterator, Sequence
import contextlib
import functools
import math
from typing import NamedTuple

import jax
from jax.extend import core
from jax.extend import source_info_util
import numpy as np
import numpy.typing as npt

from diloco_jax.pytrees import PyTree

_Atom = core.Var | core.Literal
# The `id` of an operation or a jaxpr, and a position in it.
_Place = tuple[int, int]
_OF_A_LOOP = {'cond_jaxpr', 'cond_nconsts', 'body_jaxpr', 'body_nconsts'}


class Hoisted(NamedTuple):
  """A function to trace, and the scalars that it takes before its own arguments."""

  apply: Callable[..., PyTree]
  scalars: npt.NDArray[np.float32]


def is_debugging() -> bool:
  """Returns whether a flag is set that programs compiled ahead of time lack."""
  flags = 'jax_disable_jit', 'jax_debug_nans', 'jax_debug_infs'
  return any(getattr(jax.config, x) for x in flags)


def _value(atom: _Atom, consts: dict[core.Var, PyTree]) -> float:
  """Returns the value of a finite float32 scalar constant, and 0 for anything else.

  Zero itself stays a constant, because it turns a term off.
  """
  value = atom.val if isinstance(atom, core.Literal) else consts.get(atom)
  if value is None or isinstance(value, jax.core.Tracer):
    return 0.0
  if np.ndim(value) or getattr(atom.aval, 'dtype', None) != np.float32:
    return 0.0
  return float(value) if math.isfinite(value) else 0.0


def _called(eqn: core.JaxprEqn) -> Sequence[core.Jaxpr]:
  """Returns the functions of a condition, a `while_loop` or a plain `jax.jit`."""
  params = eqn.params
  if eqn.primitive.name == 'while' and params.keys() == _OF_A_LOOP:
    # Under `jax.vmap`, each row may have its own condition.
    if not params['cond_jaxpr'].out_avals[0].shape:
      return params['cond_jaxpr'], params['body_jaxpr']
  if eqn.primitive.name == 'cond' and params.keys() == {'branches'}:
    return tuple(params['branches'])
  if eqn.primitive.name == 'jit':
    placed = (*params['in_shardings'], *params['out_shardings'])
    if not any(isinstance(x, jax.sharding.Sharding) for x in placed):
      return [params['jaxpr']]
  return ()


def _call(
  eqn: core.JaxprEqn,
  bodies: Sequence[Callable[..., list[PyTree]]],
  operands: Sequence[PyTree],
) -> PyTree:
  """Applies an operation with these functions in place of `_called`."""
  if eqn.primitive.name == 'cond':
    return jax.lax.switch(operands[0], bodies, *operands[1:])
  if eqn.primitive.name == 'jit':
    return bodies[0](*operands)
  of_test = eqn.params['cond_nconsts']
  of_both = of_test + eqn.params['body_nconsts']
  return jax.lax.while_loop(
    lambda x: bodies[0](*operands[:of_test], *x)[0],
    lambda x: bodies[1](*operands[of_test:of_both], *x),
    list(operands[of_both:]),
  )


def _constants(
  jaxpr: core.Jaxpr, holders: set[int]
) -> Iterator[tuple[_Place, Hashable, float]]:
  """Yields each constant's place, role and value, and notes the calls that hold one.

  Constants with the same role and value share an argument, as the learning rates of
  all tensors do. Those of scalar operations are mostly equal only by chance.
  """
  consts = dict(zip(jaxpr.constvars, jaxpr.consts, strict=True))
  for eqn in jaxpr.eqns:
    name = eqn.primitive.name
    is_scalar = not any(getattr(x.aval, 'shape', ()) for x in eqn.outvars)
    for k, atom in enumerate(eqn.invars):
      # XLA has cheaper forms for a constant exponent.
      if (value := _value(atom, consts)) and (name, k) != ('pow', 1):
        place = id(eqn), k
        yield place, place if is_scalar else (name, k), value
    for body in _called(eqn):
      for found in _constants(body, holders):
        holders.add(id(eqn))
        yield found
  for k, atom in enumerate(jaxpr.outvars):
    if value := _value(atom, consts):
      yield (id(jaxpr), k), (id(jaxpr), k), value


def _repeated(eqn: core.JaxprEqn, operands: Sequence[PyTree]) -> list[PyTree]:
  """Applies an operation to other operands, under its name in a profile."""
  source = eqn.source_info
  names = source_info_util.current_name_stack() + source.name_stack
  params = eqn.primitive.get_bind_params(eqn.params)
  context = source_info_util.user_context(source.traceback, name_stack=names)
  with context, eqn.ctx.manager:
    results = eqn.primitive.bind(*operands, **params)
  return list(results) if eqn.primitive.multiple_results else [results]


class _Traced:
  """A function that has been traced for arguments of certain types."""

  def __init__(self, function: Callable[..., PyTree], *like: PyTree) -> None:
    # JAX would reuse an earlier trace of the same function object.
    make = jax.make_jaxpr(lambda *x: function(*x), return_shape=True)
    self._traced, results = make(*like)
    self._structure = jax.tree.structure(results)
    self._holders: set[int] = set()
    slots: dict[tuple[Hashable, float], int] = {}
    self._slots = {
      place: slots.setdefault((role, value), len(slots))
      for place, role, value in _constants(self._traced, self._holders)
    }
    self.scalars = np.array([value for _, value in slots], np.float32)

  def __call__(self, scalars: jax.Array, *arguments: PyTree) -> PyTree:
    leaves = jax.tree.leaves(arguments)
    results = self._apply(self._traced, list(scalars), *leaves)
    return jax.tree.unflatten(self._structure, results)

  def _apply(
    self,
    jaxpr: core.Jaxpr,
    scalars: Sequence[jax.Array],
    *arguments: jax.Array,
  ) -> list[jax.Array]:
    variables = (*jaxpr.constvars, *jaxpr.invars)
    values = dict(zip(variables, (*jaxpr.consts, *arguments), strict=True))

    def read(holder: object, atoms: Sequence[_Atom]) -> Iterator[PyTree]:
      for k, x in enumerate(atoms):
        if (slot := self._slots.get((id(holder), k))) is not None:
          yield scalars[slot]
        else:
          yield x.val if isinstance(x, core.Literal) else values[x]

    for eqn in jaxpr.eqns:
      operands = list(read(eqn, eqn.invars))
      if id(eqn) in self._holders:
        bodies = [
          functools.partial(self._apply, x, scalars) for x in _called(eqn)
        ]
        results = _call(eqn, bodies, operands)
      else:
        results = _repeated(eqn, operands)
      values.update(zip(eqn.outvars, results, strict=True))
    return list(read(jaxpr, jaxpr.outvars))


@functools.cache
def _is_supported() -> bool:
  """Returns whether this version of JAX has the names that `_Traced` needs."""
  x = np.float32(1)
  with contextlib.suppress(AttributeError, KeyError, TypeError):
    traced = _Traced(jax.jit(lambda x: 2 * x), x)
    return bool(jax.eval_shape(traced, traced.scalars, x).shape == ())
  return False


def unchanged(function: Callable[..., PyTree]) -> Hoisted:
  return Hoisted(lambda _, *x: function(*x), np.zeros(0, np.float32))


def hoisted(function: Callable[..., PyTree], *like: PyTree) -> Hoisted:
  """Hoists the constants that a function has for arguments of these types.

  Those within a `scan` or a custom derivative stay constants.
  """
  if is_debugging() or not _is_supported():
    return unchanged(function)
  traced = _Traced(function, *like)
  return Hoisted(traced, traced.scalars)


def jit(
  function: Callable[..., PyTree],
  name: str,
  donated: int = 0,
  **options: PyTree,
) -> Callable[..., PyTree]:
  """Like `jax.jit` with hoisting. It donates the first `donated` arguments."""
  programs: dict[Hashable, Callable[..., PyTree]] = {}

  def call(*given: PyTree, **named: PyTree) -> PyTree:
    arguments = given[:donated], given[donated:], named
    leaves, structure = jax.tree.flatten(arguments)
    types = structure, *map(jax.typeof, leaves)
    if types not in programs:
      apply, scalars = hoisted(
        lambda x, y, z: function(*x, *y, **z), *arguments
      )

      def named_apply(*x: PyTree) -> PyTree:
        return apply(*x)

      named_apply.__name__ = name
      jitted = jax.jit(named_apply, donate_argnums=1, **options)
      programs[types] = functools.partial(jitted, scalars)
    return programs[types](*arguments)

  return call
