"""A user's function gets every documented argument that it accepts."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax.algorithm import keywords
from diloco_jax.chaos import plan
from diloco_jax.chaos.plan import Fault
from diloco_jax.training.train_step import TrainStep
from tests.comparisons import regression

OFFERS = {'index': 1, 'value': 10, 'progress': 100}


def link(update, kind=optax.GradientTransformationExtraArgs):
  return kind(lambda params: (), update)


def by_default(updates, state, params=None, value=0):
  return updates + value, state


def required(updates, state, params=None, *, index):
  return updates + index, state


def any_name(updates, state, params=None, **extra):
  return updates + sum(extra.values()), state


def forwarding(updates, state, params=None, **extra):
  return required(updates, state, params, **extra)


def positional(value, index, params=None):
  return value, index


@pytest.mark.parametrize(
  ('tx', 'expected'),
  [
    (link(by_default), 10),
    (link(by_default, optax.GradientTransformation), 10),
    (link(any_name), 111),
    (link(forwarding), 1),
    (link(positional), 0),
    (link(jax.jit(by_default)), 10),
    (link(functools.partial(by_default, value=5)), 5),
    (
      optax.chain(
        link(required), optax.chain(link(by_default), link(any_name))
      ),
      122,
    ),
    (optax.chain(link(by_default, optax.GradientTransformation)), 10),
    (optax.masked(link(by_default), True), 10),
  ],
)
def test_an_optimizer_gets_what_it_accepts(tx, expected):
  zero = jnp.zeros(())
  updates, _ = keywords.accepting(tx).update(
    zero, tx.init(zero), zero, **OFFERS
  )
  assert updates == expected


def test_a_wrong_call_within_the_function_is_reported():
  def mistaken(x, *, index):
    return by_default(x, (), index=index)

  with pytest.raises(TypeError, match=r'by_default\(\) got an unexpected'):
    keywords.call(mistaken, 0, **OFFERS)


class Flat(regression.Task):
  def init(self, key):
    return {'w': jnp.zeros(8)}, {}

  def loss(self, params, state, batch, key, train):
    return 1 + 0 * params['w'].sum(), (state, {})


def marked(island, islands):
  """Each island moves only its own coordinate, by the number of islands."""
  return {'w': islands * jax.nn.one_hot(island, 8)}


def _step(grads, state, params=None, *, island=0, islands=0):
  return marked(island, islands), state


class _Codec:
  def encode(self, x, island=0):
    return (jnp.zeros(1),)

  def decode(self, arrays, shape, island, islands):
    return -marked(island, islands)['w']


PARTS = {
  'inner_optimizer': link(_step),
  'upload': _Codec(),
  'island_rule': algorithm.IslandRule(
    init=lambda params, island: island,
    send=lambda _, own, **place: optax.tree.scale(
      -1, marked(own, place['islands'])
    ),
    receive=lambda local, merge, own, island: (merge.new, island),
  ),
}


def config_of(faults=(), folder=None, **changes):
  settings = {'islands': 3, 'steps': 4, 'preset': 'diloco', 'sync.period': 1}
  settings |= {'outer.lr': 1.0, 'outer.momentum': 0.0, 'data.batch': 8}
  config = regression.config_of(settings | changes, faults, folder)
  config.inner = diloco_jax.config.default_config().inner
  return config


@pytest.mark.integration
@pytest.mark.parametrize('part', PARTS)
@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_each_part_knows_its_island(runtime, part):
  found = diloco_jax.run(Flat(), config_of(), runtime, **{part: PARTS[part]})
  np.testing.assert_allclose(found.params['w'], [4] * 3 + [0] * 5, atol=1e-5)


@pytest.mark.parametrize('part', PARTS)
def test_it_does_in_the_transformation_too(part):
  given = {'inner_optimizer': optax.sgd(1.0), part: PARTS[part]}
  tx = algorithm.diloco(
    given.pop('inner_optimizer'), optax.sgd(1.0), 1, **given
  )
  params = {'w': jnp.zeros((3, 8))}
  _, state = jax.jit(tx.update)(params, tx.init(params), params)
  np.testing.assert_allclose(
    state.global_params['w'], [1] * 3 + [0] * 5, atol=1e-6
  )


class Recorder:
  def __init__(self):
    self.seen = set()

  def on_merge(self, merge):
    for island, delta in zip(merge.islands, merge.deltas, strict=True):
      self.seen.add(
        (int(island), int(delta['w'].argmin()), -float(delta['w'].min()))
      )
    return {}


@pytest.mark.integration
@pytest.mark.parametrize('part', PARTS)
def test_they_stay_after_crashes_and_a_later_index_repeats_a_place(
  part, tmp_path, monkeypatch
):
  compiled, original = [], TrainStep.compile
  monkeypatch.setattr(
    TrainStep, 'compile', lambda *x: compiled.append(1) or original(*x)
  )
  faults = (
    Fault(4.5, plan.CRASH_ISLAND, 2, 3.0, how='empty'),
    Fault(8.5, plan.JOIN_LATE, 4),
    Fault(14.5, plan.CRASH_ISLAND, 1, 3.0),
  )
  config = config_of(faults, tmp_path, steps=32, **{'sync.islands_max': 5})
  config.inner.rewarm, recorder = 0, Recorder()
  diloco_jax.run(
    Flat(), config, 'virtual', callback=recorder, **{part: PARTS[part]}
  )
  rounded = {(k, place, round(x, 3)) for k, place, x in recorder.seen}
  assert rounded == {(0, 0, 3), (1, 1, 3), (2, 2, 3), (4, 1, 3)}
  assert len(compiled) == 1


@pytest.mark.integration
def test_a_resume_with_more_islands_keeps_the_first_number(tmp_path):
  for islands, steps in (2, 4), (3, 8), (4, 12):
    config = config_of(islands=islands, steps=steps)
    found = diloco_jax.run(
      Flat(), config, 'threads', tmp_path, island_rule=PARTS['island_rule']
    ).params['w']
  np.testing.assert_array_equal(found > 0, [1] * 2 + [0] * 6)
  assert found.sum() == pytest.approx(2 * 12)


def _of_island(updates, state, params=None, *, island=0):
  return jax.tree.map(lambda x: x * 0 + island, updates), state


_INDEXED = optax.GradientTransformationExtraArgs(
  lambda _: (), lambda updates, state, params=None, *, index=0: (updates, state)
)
WRAPPERS = {
  'named_chain': lambda tx: optax.named_chain(('a', _INDEXED), ('b', tx)),
  'masked': lambda tx: optax.masked(tx, {'w': True}),
  'apply_if_finite': lambda tx: optax.apply_if_finite(
    optax.chain(_INDEXED, tx), 3
  ),
  'MultiSteps': lambda tx: optax.MultiSteps(optax.chain(_INDEXED, tx), 1),
  'partition': lambda tx: optax.partition({'a': optax.chain(tx)}, {'w': 'a'}),
  'inject_hyperparams': lambda tx: optax.inject_hyperparams(
    lambda lr: optax.chain(optax.scale(lr), _INDEXED, tx)
  )(lr=1.0),
}


@pytest.mark.parametrize('wrapper', WRAPPERS)
@pytest.mark.parametrize(
  'kind', [optax.GradientTransformation, optax.GradientTransformationExtraArgs]
)
def test_it_does_inside_the_wrappers_of_optax(wrapper, kind):
  tx = keywords.accepting(WRAPPERS[wrapper](kind(lambda _: (), _of_island)))
  params = {'w': jnp.ones(2)}
  known = keywords.of_a_step() | keywords.place(2, 3)
  updates, _ = tx.update(params, tx.init(params), params, **known)
  np.testing.assert_array_equal(updates['w'], [2, 2])
