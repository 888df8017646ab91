"""Runs share a compiled program exactly if they trace the same one."""

import contextlib
import gc
import weakref

import jax
from jax.extend import core
from jax.interpreters import mlir
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.host import private_jax
from diloco_jax.host import program_cache

X = np.float32([1, -2, 3])


@contextlib.contextmanager
def lowerings():
  """Yields a list that receives the name of each program that is lowered."""
  found = []

  def listener(event, duration, **about):
    if event.endswith('jaxpr_to_mlir_module_duration'):
      found.append(about.get('fun_name'))

  jax.monitoring.register_event_duration_secs_listener(listener)
  try:
    yield found
  finally:
    jax.monitoring.unregister_event_duration_listener(listener)


@pytest.fixture(autouse=True)
def _empty(monkeypatch):
  monkeypatch.setattr(program_cache, '_kept', {})


def shared(function):
  with program_cache.sharing():
    return np.asarray(jax.jit(lambda x: function(x))(X))


def _with_gradient(k):
  identity = jax.custom_vjp(lambda x: x)
  identity.defvjp(lambda x: (x, None), lambda _, g: (k * g,))
  return jax.grad(lambda x: identity(x).sum())


def _with_primitive(k):
  mlir.register_lowering(_OWN, mlir.lower_fun(lambda x: k * x, False))
  return _OWN.bind


_OWN = core.Primitive('own')
_OWN.def_abstract_eval(lambda x: x)
KINDS = {
  'scalar': lambda k: lambda x: k * x,
  'array': lambda k: lambda x: x * np.float32([1, k, 1]),
  'device array': lambda k: jnp.array([1.0, k, 1]).__mul__,
  'signed zero': lambda k: lambda x: 1 / (x * (0.0 if k == 2 else -0.0)),
  'parameter': lambda k: lambda x: x**k,
  'order': lambda k: lambda x: x - x**2 if k == 2 else x**2 - x,
  'loop': lambda k: lambda x: jax.lax.fori_loop(0, 2, lambda _, y: k * y, x),
  'rematerialized': lambda k: jax.checkpoint(lambda x: k * x),
  'random': lambda k: lambda x: jax.random.normal(jax.random.key(k), (3,)),
  'custom gradient': _with_gradient,
  'callback': lambda k: lambda x: jax.pure_callback(lambda y: k * y, x, x),
  'primitive': _with_primitive,
}


@pytest.mark.parametrize('kind', KINDS)
def test_functions_that_differ_in_one_thing_have_their_own_results(kind):
  make = KINDS[kind]
  expected = {k: np.asarray(jax.jit(make(k))(X)) for k in (2, 3)}
  assert (expected[2] != expected[3]).any()
  for k in 2, 3:
    np.testing.assert_array_equal(shared(make(k)), expected[k])
  again = make(2)
  with lowerings() as lowered:
    np.testing.assert_array_equal(shared(again), expected[2])
  assert len(lowered) == (kind in ('callback', 'primitive'))


def test_a_setting_of_jax_counts():
  shared(jnp.sin)
  with jax.default_matmul_precision('highest'), lowerings() as lowered:
    shared(jnp.sin)
  assert lowered


def test_nothing_is_shared_outside_a_run():
  shared(jnp.sin)
  with lowerings() as lowered:
    jax.jit(lambda x: jnp.sin(x))(X)
  assert lowered


def test_a_kept_program_holds_none_of_the_users_objects():
  def train():
    table = jnp.arange(3.0)
    function = jax.custom_jvp(lambda x: x * table)
    function.defjvp(lambda x, t: (x[0] * table, t[0]))
    shared(function)
    return weakref.ref(function), weakref.ref(table)

  held = train()
  jax.clear_caches()
  gc.collect()
  assert program_cache._kept
  assert [x() for x in held] == [None, None]


def test_the_least_recently_used_programs_are_dropped(monkeypatch):
  monkeypatch.setattr(program_cache, '_TOTAL_SIZE_MAX', 350)
  for k in 2, 3, 4, 2, 5:
    shared(KINDS['scalar'](k))
  assert len(program_cache._kept) == 3
  for k, count in (2, 0), (3, 1):
    with lowerings() as lowered:
      shared(KINDS['scalar'](k))
    assert len(lowered) == count


def test_a_program_with_a_data_set_among_its_constants_is_not_kept():
  rows = np.ones((2**17, 3), np.float32)
  shared(lambda x: (rows @ x).sum())
  assert not program_cache._kept


def test_a_kept_program_does_not_follow_an_array_that_changes():
  def run(table):
    return shared(lambda x: (table @ x).sum())

  # JAX 0.12 passes such a constant by reference.
  expected = run(first := np.ones((512, 3), np.float32))
  first *= 5
  assert run(np.ones_like(first)) == expected


def test_without_a_private_name_each_run_compiles(monkeypatch):
  monkeypatch.setattr(private_jax, 'trace_context', lambda: jax.missing)
  with lowerings() as lowered:
    for _ in range(2):
      np.testing.assert_array_equal(shared(lambda x: 2 * x), 2 * X)
  assert len(lowered) == 2
