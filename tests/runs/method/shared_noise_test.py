"""Each island draws its own noise from the typed keys of its optimizer."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax import methods
from diloco_jax.algorithm import island_keys
from diloco_jax.algorithm import keywords
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.method import as_written
from tests.runtimes.virtual import any_task_test

pytestmark = pytest.mark.integration

REFUSAL = 'a key that all islands share'
NOISY = optax.chain(optax.add_noise(1.0, 0.0, key=0), optax.sgd(0.1))


def keeping_a_key(draw):
  def update(grads, key, params=None):
    return jax.tree.map(lambda x: x * draw(key), grads), key

  return optax.GradientTransformation(lambda _: jax.random.PRNGKey(0), update)


RAW = keeping_a_key(jax.random.uniform)


def of_own_island(key):
  own = jax.random.fold_in(key, jax.lax.axis_index('island'))
  return jax.random.uniform(own)


def of_own_index(grads, key, params=None, *, island):
  return RAW.update(grads, jax.random.fold_in(key, island))[0], key


def with_a_random_basis(params):
  return jax.random.normal(jax.random.key(0), (2, 2))


def from_the_gradient(grads, key, params=None):
  return RAW.update(grads, jax.random.key(jnp.int32(grads['w'].sum())))[0], key


def of_many_keys(count):
  return lambda key: jax.vmap(jax.random.uniform)(
    jax.random.split(key, count)
  ).sum()


def of_constant_keys(count):
  return lambda _: of_many_keys(count)(jax.random.key(0))


@pytest.mark.parametrize(
  ('tx', 'is_shared'),
  [
    *((keeping_a_key(of_many_keys(x)), x > 0) for x in (0, 2, 3, 1009)),
    *((keeping_a_key(of_constant_keys(x)), False) for x in (2, 3, 1013)),
    (NOISY, False),
    (optax.MultiSteps(NOISY, 2).gradient_transformation(), False),
    (keeping_a_key(jax.random.uniform), True),
    (keeping_a_key(lambda key: 1.0), False),
    (keeping_a_key(of_own_island), False),
    (RAW._replace(update=of_own_index), False),
    (RAW._replace(update=from_the_gradient), False),
    (RAW._replace(update=jax.jit(RAW.update)), True),
    (optax.chain(NOISY, RAW), True),
    (optax.MultiSteps(RAW, 2), True),
    (optax.adamw(0.1), False),
    (keeping_a_key(lambda _: optax.power_iteration(jnp.eye(2))[0]), False),
    (
      optax.sgd(0.1)._replace(
        init=with_a_random_basis, update=lambda g, s, p: (g, s)
      ),
      False,
    ),
  ],
)
def test_only_draws_without_the_islands_index_count(tx, is_shared):
  tx, params = keywords.accepting(tx), {'w': jnp.zeros((2, 2))}
  assert island_keys.draws_shared_noise(tx, params, 2) == is_shared


def _of_the_best_three(key):
  ranks = jax.lax.all_gather(jax.lax.axis_index('island'), 'island')
  return jax.random.uniform(key) * jax.lax.top_k(ranks, 3)[0].sum()


def _after_a_draw_for_each_island(key):
  own = (of_own_island(key) for _ in range(jax.lax.axis_size('island')))
  return sum(own) + jax.random.uniform(key)


def _of_a_constant_key_for_each_pair(key):
  return of_constant_keys(jax.lax.axis_size('island') // 2 + 1)(key)


def _in_a_branch_before_a_constant_draw(key):
  is_first = jax.lax.axis_index('island') == 0
  own = jax.lax.cond(is_first, of_own_island, of_own_island, key)
  return own + of_constant_keys(2)(key) + of_constant_keys(4)(key)


@pytest.mark.parametrize('islands', [3, 4, 12])
@pytest.mark.parametrize(
  ('draw', 'is_shared'),
  [
    (_of_the_best_three, True),
    (_after_a_draw_for_each_island, True),
    (lambda key: jax.random.gamma(key, 1.0), True),
    (lambda key: jax.random.gamma(jax.random.key(0), 1.0), False),
    (_of_a_constant_key_for_each_pair, False),
    (_in_a_branch_before_a_constant_draw, False),
  ],
)
def test_an_optimizer_sees_the_runs_islands(draw, is_shared, islands):
  tx = keywords.accepting(keeping_a_key(draw))
  assert island_keys.draws_shared_noise(tx, jnp.zeros(2), islands) == is_shared


def test_the_check_hardly_repeats_an_optimizers_debug_print(monkeypatch):
  def printing(key):
    jax.debug.print('{}', key)
    return jax.random.uniform(key)

  draws, equations = island_keys._draws, []
  monkeypatch.setattr(
    island_keys, '_draws', lambda x: equations.extend(x.eqns) or draws(x)
  )
  tx = keywords.accepting(keeping_a_key(printing))
  assert island_keys.draws_shared_noise(tx, jnp.zeros(2), 4)
  assert 0 < sum('debug' in x.primitive.name for x in equations) < 20


@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_each_runtime_refuses_it_until_it_is_declared(runtime):
  task, config = any_task_test.Mean(), any_task_test.config()
  with pytest.raises(UserError, match=REFUSAL):
    diloco_jax.run(task, config, runtime, inner_optimizer=RAW)
  config.inner.shared_noise = True
  assert diloco_jax.run(task, config, runtime, inner_optimizer=RAW).summary[
    'merges'
  ]


def test_the_transformation_does_too():
  params = jnp.zeros((3, 2))
  with pytest.raises(ValueError, match=REFUSAL):
    algorithm.diloco(RAW, optax.sgd(1.0), 2).init(params)
  algorithm.diloco(RAW, optax.sgd(1.0), 2, shared_noise=True).init(params)


def test_a_method_can_declare_it():
  def make(setup):
    return methods.Method(
      RAW, optax.sgd(1.0), 8, settings={'inner.shared_noise': True}
    )

  task, config = any_task_test.Mean(), any_task_test.config()
  assert diloco_jax.run(task, config, 'virtual', method=make).summary['merges']


SENDING = algorithm.IslandRule(send=lambda delta, _: delta)


@pytest.mark.parametrize('adopt', ['rebase', 'overwrite'])
def test_a_rule_that_only_sends_needs_a_chosen_adoption(adopt):
  def make(setup, adopt=''):
    return methods.Method(
      optax.sgd(0.1), optax.sgd(1.0), 8, island_rule=SENDING, adopt=adopt or None,
      preset='decoupled_diloco',
    )  # fmt: skip

  task, config = any_task_test.Mean(), any_task_test.config()
  for given in {'island_rule': SENDING}, {'method': make}:
    with pytest.raises(UserError, match=r'sync\.adopt: got rebase'):
      diloco_jax.run(task, config, 'virtual', **given)
  config.method_args = {'adopt': adopt}
  assert diloco_jax.run(task, config, 'virtual', method=make).summary['merges']
  config = any_task_test.config(**{'sync.adopt': adopt})
  assert diloco_jax.run(task, config, 'virtual', island_rule=SENDING).summary[
    'merges'
  ]


def _train(folder, steps):
  config = any_task_test.config(steps=steps, islands=2)
  return diloco_jax.run(
    any_task_test.Mean(), config, 'threads', folder, inner_optimizer=RAW,
    island_rule=SENDING,
  ).summary['global_step']  # fmt: skip


def test_a_stored_run_resumes_without_either_choice(tmp_path, monkeypatch):
  with monkeypatch.context() as patch:
    for name in 'check_rule', 'check_noise':
      patch.setattr(as_written, name, lambda *_: None)
    _train(tmp_path, 16)
  stored = json.loads(RunDir(tmp_path).config.read_text())
  del stored['config']['migrated']['runs_as_written']
  RunDir(tmp_path).config.write_text(json.dumps(stored))
  assert _train(tmp_path, 32) >= 32


class Noisy(any_task_test.Mean):
  def inner_optimizer(self, options):
    return RAW


@pytest.mark.parametrize(
  'settings', [{'islands': 1}, {'preset': 'data_parallel'}]
)
def test_a_single_island_shares_nothing(settings):
  config = any_task_test.config(**settings)
  assert diloco_jax.run(Noisy(), config, 'virtual').summary['status'] == 'ok'


class Flat(any_task_test.Mean):
  """Has no gradient, so its parameters are the optimizer's noise."""

  def init(self, key):
    return {'w': jnp.zeros(2000)}, {}

  def loss(self, params, state, batch, key, train):
    return 1 + 0 * params['w'].sum(), (state, {})


@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_the_noise_of_four_islands_averages_out(runtime):
  settings = {'preset': 'diloco', 'outer.lr': 1.0, 'outer.momentum': 0.0}
  config = any_task_test.config(islands=4, steps=8, **settings)
  result = diloco_jax.run(Flat(), config, runtime, inner_optimizer=NOISY)
  of_one_island = 0.1 * 8**0.5
  # The standard error of 2,000 values is 1.6%.
  assert np.std(result.params['w']) == pytest.approx(of_one_island / 2, 0.05)


def with_collective(grads, key, params=None):
  return jax.lax.pmean(grads, 'island'), key


@pytest.mark.parametrize(
  ('update', 'distinct'),
  [(lambda grads, key, params=None: (grads, key), 3), (with_collective, 1)],
)
def test_only_an_optimizer_with_collectives_keeps_one_key(update, distinct):
  inner = optax.GradientTransformation(lambda _: jax.random.key(0), update)
  tx = algorithm.diloco(inner, optax.sgd(1.0), period=2)
  keys = jax.random.key_data(tx.init(jnp.zeros((3, 2))).inner)
  assert len(np.unique(keys, axis=0)) == distinct
  np.testing.assert_array_equal(keys[0], jax.random.key_data(jax.random.key(0)))


def test_a_newcomer_does_not_repeat_the_noise_of_its_peer(tmp_path):
  draws = []

  def update(grads, key, params=None):
    key, use = jax.random.split(key)
    jax.debug.callback(lambda x: draws.append(int(x)), jax.random.bits(use))
    return jax.tree.map(lambda x: -0.1 * x, grads), key

  trace = tmp_path / 'trace.csv'
  trace.write_text('seconds,count\n0,1\n12,2\n')
  config = any_task_test.config(islands=2, steps=32, chaos=str(trace))
  inner = optax.GradientTransformation(lambda _: jax.random.key(0), update)
  folder = tmp_path / 'run'
  diloco_jax.run(
    any_task_test.Mean(), config, 'virtual', folder, inner_optimizer=inner
  )
  assert 'peer_state' in RunDir(folder).syncer_tape.read_text()
  assert len(set(draws)) == len(draws) >= 64
