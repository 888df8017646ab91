"""Lets the runs of one process share the programs that they trace alike.

Each run traces the user's code anew, because that code may read the seed or a global
variable. Lowering and compiling depend only on the trace, so equal traces get the
program that an earlier run has compiled. Two traces are equal if their operations,
constants, shardings and JAX settings are. A program is not shared if its trace leaves
something open: a callback, another effect, or a primitive that is not JAX's own.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping
import contextlib
import functools
import threading
from typing import NamedTuple

import jax
from jax.extend import core
from jax.extend import random
import numpy as np
import xxhash

from diloco_jax.host import private_jax

# Sizes are in operations, of which each takes about 12 KiB once it is compiled.
_OPERATION_BYTES = 12 * 2**10
_SIZE_MIN, _TOTAL_SIZE_MAX = 100, 30_000
_CONSTANT_BYTES_MAX = 2**20  # A program keeps its constants on the device.
# They are callable, or hold functions, but their identity says everything.
_VALUES = (type, jax.sharding.Mesh, type(random.threefry_prng_impl))


class _NotSharedError(Exception):
  """A trace does not determine its program, or the program is too large."""


class _Kept(NamedTuple):
  program: object  # JAX's lowered program, which holds its executable.
  size: int


_kept: dict[Hashable, _Kept] = {}  # The most recently used program is last.
_lock = threading.Lock()
_runs: list[None] = []  # Runs in threads may overlap, and each adds one.


@functools.cache
def _is_from_jax(primitive: core.Primitive) -> bool:
  return any(
    x is primitive
    for module in private_jax.imported()
    for x in list(vars(module).values())
  )


class _Key:
  """Describes one trace by values that hold none of the user's objects."""

  def __init__(self) -> None:
    self.size, self._constant_bytes = _SIZE_MIN, 0
    self._numbers: dict[int, int] = {}  # Of the jaxprs that it has described.

  def _constant(self, value: jax.typing.ArrayLike) -> Hashable:
    size = getattr(value, 'nbytes', 0)
    self._constant_bytes += size
    self.size += size // _OPERATION_BYTES
    if self._constant_bytes > _CONSTANT_BYTES_MAX:
      raise _NotSharedError
    array = np.asarray(value)
    return array.dtype, array.shape, xxhash.xxh3_128_digest(array.tobytes())

  def of(self, value: object) -> Hashable:
    if isinstance(value, core.Jaxpr):
      return self._jaxpr(value)
    if isinstance(value, np.ndarray | jax.Array):
      return self._constant(value)
    if isinstance(value, _VALUES):
      return value
    if isinstance(value, Mapping):
      return tuple((k, self.of(x)) for k, x in value.items())
    if isinstance(value, tuple | list):
      return type(value), *map(self.of, value)
    if callable(value):
      raise _NotSharedError
    # Python takes 1 for True, and 0.0 for -0.0.
    is_number = isinstance(value, float | complex | np.generic)
    return type(value), repr(value) if is_number else value

  def _operation(self, eqn: core.JaxprEqn) -> Hashable:
    if eqn.effects or not _is_from_jax(eqn.primitive):
      raise _NotSharedError
    self.size += 1
    # The program is not differentiated again, so the rules for that do not count.
    params = {k: x for k, x in eqn.params.items() if k != 'policy'}
    if eqn.primitive.name in ('custom_jvp_call', 'custom_vjp_call'):
      params = {'call_jaxpr': params['call_jaxpr']}
    return eqn.primitive, eqn.ctx, self.of(params)

  def _jaxpr(self, jaxpr: core.Jaxpr) -> Hashable:
    if id(jaxpr) in self._numbers:
      return self._numbers[id(jaxpr)]
    self._numbers[id(jaxpr)] = len(self._numbers)
    names: dict[core.Var, int] = {}

    def define(x: core.Var) -> Hashable:
      names[x] = len(parts)
      return x.aval

    def use(x: core.Var | core.Literal) -> Hashable:
      if isinstance(x, core.Literal):
        return x.aval, self._constant(x.val)
      return names[x]

    parts: list[Hashable] = [len(jaxpr.constvars)]
    parts += map(self._constant, jaxpr.consts)
    for x in (*jaxpr.constvars, *jaxpr.invars):
      parts.append(define(x))
    for eqn in jaxpr.eqns:
      parts += self._operation(eqn), *map(use, eqn.invars)
      for x in eqn.outvars:
        parts.append(define(x))
    return *parts, None, *map(use, jaxpr.outvars)


def _context() -> Hashable:
  """Returns what lowering reads besides its arguments."""
  settings = [x for k, x in jax.config.values.items() if 'cache' not in k]
  return repr(settings), private_jax.trace_context(), jax.local_devices()[0]


def _keep(key: Hashable, kept: _Kept) -> None:
  with _lock:
    _kept[key] = kept
    total = sum(x.size for x in _kept.values())
    while total > _TOTAL_SIZE_MAX:
      total -= _kept.pop(next(iter(_kept))).size


def _lower_once(
  lower: Callable[..., object], *arguments: object, **options: object
) -> object:
  if not _runs:
    return lower(*arguments, **options)
  described = _Key()
  key: Hashable
  try:
    key = described.of((arguments, options)), _context()
    with _lock:
      kept = _kept.pop(key, None)
  except Exception:  # Another version of JAX may have other names, too.
    key = kept = None
  program = kept.program if kept else lower(*arguments, **options)
  # With JAX 0.12, a program may refer to the user's arrays, which may change.
  is_closed = not getattr(program, 'const_args', True)
  if key is not None and is_closed and described.size <= _TOTAL_SIZE_MAX // 2:
    _keep(key, _Kept(program, described.size))
  return program


@functools.cache
def _install() -> None:
  with contextlib.suppress(ImportError, KeyError):
    names = vars(private_jax.pjit())
    names['_pjit_lower'] = functools.partial(_lower_once, names['_pjit_lower'])


@contextlib.contextmanager
def sharing() -> Iterator[None]:
  """Within the block, JAX lowers and compiles only what no earlier block has."""
  _install()
  _runs.append(None)
  try:
    yield
  finally:
    _runs.pop()
