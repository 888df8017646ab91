"""Digests what a function computes, from its jaxpr and its constants.

A value's digest follows from the operation that made it and from its operands. Names,
shardings, unused results and the order of independent operations therefore do not
count. Nor does the order of a sum, which differs between processes if code iterates
over a set.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
import dataclasses
import re
from typing import NamedTuple

import jax
from jax.experimental import hijax
from jax.extend import core
import numpy as np
import xxhash

from diloco_jax.data import entry
from diloco_jax.pytrees import PyTree

CALLS_PYTHON = '+python'  # Ends the digest of a result that a callback affects.
_ASSOCIATIVE = ('add', 'add_any', 'mul', 'max', 'min', 'and', 'or')
_NAMES = ('name', 'debug_info', 'name_and_src_info')
_PLACEMENTS = (
  jax.sharding.Sharding,
  jax.sharding.Mesh,
  jax.sharding.AbstractMesh,
)
# JAX traces some operations as such objects, which hold their options and jaxprs.
# JAX 0.11 has the second name.
_OPERATION: type = vars(hijax).get('HiPrim') or vars(hijax)['VJPHiPrimitive']
_ADDRESS = re.compile(r'0x[0-9a-f]+')


class _Value(NamedTuple):
  digest: int
  calls_python: bool = False
  operation: str = ''  # An associative one that has made it, and then
  total: int = 0  # the sum of the digests of all its operands.


def _hashed(*parts: object) -> int:
  return xxhash.xxh3_128_intdigest(repr(parts).encode())


def _form(variable: core.Var | core.Literal) -> str:
  return str([getattr(variable.aval, x, None) for x in ('shape', 'dtype')])


def _constant(value: PyTree) -> _Value:
  digest = xxhash.xxh3_64()
  entry.add(
    digest, [value if isinstance(value, jax.Array) else np.asarray(value)]
  )
  return _Value(digest.intdigest())


class _Walk:
  """Digests each nested jaxpr once."""

  def __init__(self) -> None:
    self._known: dict[int, _Value] = {}

  def _parameter(self, value: object) -> Iterator[_Value]:
    if isinstance(value, core.Jaxpr):
      if id(value) not in self._known:
        self._known[id(value)] = self.of(value)
      yield self._known[id(value)]
    elif isinstance(value, np.ndarray | jax.Array):
      yield _constant(value)
    elif isinstance(value, _PLACEMENTS):
      return
    elif isinstance(value, Mapping):
      own = [x for x in value.items() if x[0] not in _NAMES]
      yield from self._parameter(sorted(own, key=lambda x: str(x[0])))
    elif isinstance(value, Set):
      yield from self._parameter(sorted(map(str, value)))
    elif isinstance(value, tuple | list):
      yield _Value(len(value))
      for item in value:
        yield from self._parameter(item)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
      names = (x.name for x in dataclasses.fields(value))
      yield from self._parameter({x: getattr(value, x, None) for x in names})
    elif isinstance(value, type) or not callable(value):
      yield _Value(_hashed(_ADDRESS.sub('', repr(value))))
    elif isinstance(value, _OPERATION):
      yield from self._parameter((type(value), getattr(value, 'params', ())))

  def _result(self, eqn: core.JaxprEqn, operands: Sequence[_Value]) -> _Value:
    name = eqn.primitive.name
    # The gradient is traced too, so the rules for it need no digest.
    is_custom = name.startswith(('custom_jvp_call', 'custom_vjp_call'))
    own = list(
      self._parameter(eqn.params['call_jaxpr'] if is_custom else eqn.params)
    )
    calls_python = 'callback' in name or any(
      x.calls_python for x in (*own, *operands)
    )
    if name in _ASSOCIATIVE:
      total = sum(
        x.total if x.operation == name else x.digest for x in operands
      )
      return _Value(_hashed(name, total), calls_python, name, total)
    digests = [x.digest for x in (*own, *operands)]
    return _Value(_hashed(name, digests), calls_python)

  def of(self, jaxpr: core.Jaxpr) -> _Value:
    values = {
      x: _Value(_hashed(k, _form(x)))
      for k, x in enumerate([*jaxpr.invars, *jaxpr.constvars])
    }
    for x, const in zip(jaxpr.constvars, jaxpr.consts, strict=True):
      values[x] = _Value(_hashed(_constant(const), _form(x)))

    def read(x: core.Var | core.Literal) -> _Value:
      if isinstance(x, core.Literal):
        return _Value(_hashed(_constant(x.val), _form(x)))
      return values[x]

    writes = []  # Such as those of a kernel to its references.
    for eqn in jaxpr.eqns:
      result = self._result(eqn, [read(x) for x in eqn.invars])
      for k, x in enumerate(eqn.outvars):
        values[x] = result._replace(digest=_hashed(result.digest, k, _form(x)))
      if any('Debug' not in type(x).__name__ for x in eqn.effects):
        writes.append(result)
    results = [*map(read, jaxpr.outvars), *writes]
    calls_python = any(x.calls_python for x in results)
    return _Value(_hashed([x.digest for x in results]), calls_python)


def digest(function: Callable[..., PyTree], *arguments: PyTree) -> str:
  """Traces a function anew, for arguments with these shapes and dtypes."""
  names: list[str] = []

  def flat(*given: PyTree) -> list[jax.Array]:
    results = jax.tree.leaves_with_path(function(*given))
    names.extend(jax.tree_util.keystr(path) for path, _ in results)
    return [x for _, x in results]

  def shape_of(x: PyTree) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(
      x.shape, jax.dtypes.canonicalize_dtype(x.dtype, True)
    )

  found = _Walk().of(jax.make_jaxpr(flat)(*jax.tree.map(shape_of, arguments)))
  return (
    f'{_hashed(found.digest, names):032x}{CALLS_PYTHON * found.calls_python}'
  )
