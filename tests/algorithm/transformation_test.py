"""`algorithm.diloco` against NumPy, and within JAX, Optax and Flax."""

import os
import pathlib
import subprocess

from flax import linen
from flax import nnx
from flax.training import train_state
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import algorithm as A
from tests import companions

M, H = 3, 4
OUTER = optax.sgd(0.7, 0.9, nesterov=True)
RNG = np.random.default_rng(0)
START = {k: RNG.normal(size=(5, 4)).astype('f') for k in ('a', 'embed')}
TARGETS = RNG.normal(size=(24, M, 5, 4)).astype('f')


def _stacked(tree, dtype=jnp.float32):
  return jax.tree.map(lambda x: jnp.stack([x] * M).astype(dtype), tree)


def _train(tx, start=START, targets=TARGETS, **masks):
  """Minimizes the distance from each step's targets, within one scan."""

  def step(carry, inputs):
    (params, state), (target, extra) = carry, inputs
    updates, state = tx.update(
      jax.tree.map(lambda x: x - target, params), state, params, **extra
    )
    return (optax.apply_updates(params, updates), state), None

  params = _stacked(start)
  return jax.lax.scan(step, (params, tx.init(params)), (targets, masks))[0]


def _assert_close(got, expected, atol=1e-5):
  for x, y in zip(*map(jax.tree.leaves, (got, expected)), strict=True):
    np.testing.assert_allclose(x, y, atol=atol, equal_nan=False)


def median(deltas, weights):
  return jax.tree.map(lambda *x: jnp.median(jnp.stack(x), 0), *deltas)


def _numpy_merge(rule, name, deltas, weights):
  mean = np.average(deltas, 0, weights)
  if rule is median:
    return np.median(deltas, 0)
  if rule == 'isotropic':
    u, values, vt = np.linalg.svd(mean, full_matrices=False)
    return values.mean() * u @ vt
  if rule == 'mean' or name == 'embed':
    return mean
  norms = np.linalg.norm(deltas, axis=(1, 2))
  direction = np.average(deltas / norms[:, None, None], 0, weights)
  return np.average(norms, 0, weights) * direction / np.linalg.norm(direction)


def _numpy(name, first, masks, merge, adopt, overlap, alpha):
  """Returns the islands' and the global value of one tensor, in float64."""
  theta, momentum, arrival = np.float64(START[name]), 0, None
  local, velocity = np.stack([theta] * M), np.zeros((M, 5, 4))
  batches = [[] for _ in range(M)]
  for t, target in enumerate(TARGETS):
    for m in np.flatnonzero(masks['active'][t]):
      velocity[m] = 0.5 * velocity[m] + local[m] - target[m]
      local[m] -= 0.1 * velocity[m]
      batches[m].append(masks['tokens'][t, m])
    senders = [m for m in range(M) if masks['present'][t, m] and batches[m]]
    if (t + 1) % H == first % H and senders:
      weights = [sum(batches[m]) * np.mean(batches[m]) for m in senders]
      delta = _numpy_merge(merge, name, theta - local[senders], weights)
      included = np.stack(
        [local[m] if m in senders else theta for m in range(M)]
      )
      momentum = 0.9 * momentum + delta
      theta, arrival = theta - 0.7 * (delta + 0.9 * momentum), t + overlap
      batches = [[] if m in senders else x for m, x in enumerate(batches)]
    if t == arrival:
      local = theta + (
        local - included if adopt == 'rebase' else alpha * (local - theta)
      )
      batches = [[] if adopt == 'overwrite' else x for x in batches]
  return local, theta


@pytest.mark.parametrize(
  ('merge', 'adopt', 'overlap'),
  [
    ('mean', 'overwrite', 0),
    ('rda', 'overwrite', 1),
    ('mean', 'blend', 2),
    ('rda_whole', 'rebase', 3),
    ('isotropic', 'rebase', 0),
    (median, 'rebase', 1),
  ],
)
def test_it_equals_numpy_under_random_masks(merge, adopt, overlap):
  settings = {
    'merge': merge,
    'adopt': adopt,
    'overlap': overlap,
    'alpha': 0.5 * (adopt == 'blend'),
  }
  tx = A.diloco(optax.sgd(0.1, 0.5), OUTER, H, fragments=2, **settings)
  train = jax.jit(lambda masks: _train(tx, **masks))
  for seed in range(20):
    rng = np.random.default_rng(seed)
    masks = {x: rng.random((24, M)) < 0.55 for x in ('active', 'present')}
    masks['tokens'] = rng.integers(1, 9, (24, M))
    params, state = train(masks)
    for name, first in ('a', 2), ('embed', 4):
      _assert_close(
        (params[name], state.global_params[name]),
        _numpy(name, first, masks, **settings),
      )


@pytest.mark.parametrize('merge', ['rda', median])
def test_an_absent_island_reaches_no_one_even_with_clipping(merge):
  inner = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(0.1))
  tx = A.diloco(inner, OUTER, H, merge=merge, upload='int8')
  train = jax.jit(
    lambda x: _train(
      tx, targets=x, present=np.tile([False, True, True], (24, 1))
    )
  )
  other = TARGETS.copy()
  other[:, 0] = 1e9
  _assert_close(
    train(other)[1].global_params, train(TARGETS)[1].global_params, 0
  )


def test_a_step_that_is_not_finite_is_skipped_and_counted():
  tx, broken, active = (
    A.diloco(optax.adam(0.1), OUTER, H),
    TARGETS.copy(),
    np.ones((24, M), bool),
  )
  broken[[3, 9], 1, 0, 0], active[[3, 9], 1] = (np.nan, np.inf), False
  (params, state), (expected, idle) = (
    _train(tx, targets=broken),
    _train(tx, active=active),
  )
  _assert_close((params, state.inner), (expected, idle.inner))
  assert (state.skipped.tolist(), idle.skipped.tolist()) == (
    [0, 2, 0],
    [0, 0, 0],
  )


def test_an_update_that_is_not_finite_is_skipped_despite_finite_gradients():
  inverse = optax.stateless(lambda grads, _: -1 / grads)
  tx = A.diloco(optax.chain(optax.trace(0.5), inverse), optax.sgd(1.0), 1)
  params, grads = jnp.ones(2), jnp.array([0.0, 2.0])
  updates, state = tx.update(grads, tx.init(params), params)
  assert state.skipped.tolist() == [1, 0]
  assert optax.apply_updates(params, updates).tolist() == [0.5, 0.5]


@pytest.mark.parametrize(
  'inner',
  [optax.contrib.muon(0.02), optax.contrib.schedule_free_adamw(0.05, 2)],
)
def test_each_island_has_its_own_optimizer_and_all_is_donated(inner):
  def stepper(tx):
    def step(params, state, target):
      updates, state = tx.update(
        jax.tree.map(lambda x: x - target, params), state, params
      )
      return optax.apply_updates(params, updates), state

    return step

  tx, params = A.diloco(inner, optax.sgd(1.0), H), _stacked(START)
  together, alone = (
    jax.jit(stepper(tx), donate_argnums=(0, 1)),
    jax.jit(stepper(inner)),
  )
  state, islands = tx.init(params), [(START, inner.init(START))] * M
  for t, target in enumerate(TARGETS[: 2 * H], 1):
    params, state = together(params, state, target)
    islands = [alone(*x, y) for x, y in zip(islands, target, strict=True)]
    if t % H == 0:
      mean = jax.tree.map(lambda *x: sum(x) / M, *(x for x, _ in islands))
      islands = [(mean, x) for _, x in islands]
  _assert_close(state.global_params, mean)


@pytest.mark.parametrize('adopt', ['overwrite', 'rebase'])
def test_the_global_model_keeps_what_bfloat16_rounds_away(adopt):
  tx, params = (
    A.diloco(optax.sgd(1.0), optax.sgd(1.0), 1, adopt=adopt),
    jnp.ones((M, 2), jnp.bfloat16),
  )
  with pytest.warns(UserWarning, match='bfloat16.*float32'):
    state, update = tx.init(params), jax.jit(tx.update)
  for _ in range(64):
    updates, state = update(jnp.full_like(params, 2**-12), state, params)
    params = optax.apply_updates(params, updates)
  assert (params.dtype, state.global_params.dtype) == (
    jnp.bfloat16,
    jnp.float32,
  )
  assert (
    set(state.global_params.tolist())
    == set(params.ravel().tolist())
    == {1 - 2**-6}
  )


def test_vmap_over_learning_rates_with_a_nested_pytree():
  def final(rate):
    tx = A.diloco(
      optax.adam(rate), optax.sgd(5 * rate, 0.5), H, fragments=2, overlap=1
    )
    return _train(tx, [{'x': (START['a'], None)}, START['embed']])[
      1
    ].global_params

  both = jax.vmap(final)(jnp.array([0.05, 0.2]))
  _assert_close(jax.tree.map(lambda x: x[1], both), final(0.2))


def test_nnx_and_linen_train_alike():
  tx, x = (
    A.diloco(optax.adam(0.1), OUTER, H, fragments=2, overlap=1, adopt='rebase'),
    TARGETS[0],
  )
  graph, single = nnx.split(nnx.Linear(4, 2, rngs=nnx.Rngs(0)))
  model = nnx.merge(graph, _stacked(single))
  optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
  state = train_state.TrainState.create(
    apply_fn=linen.Dense(2).apply,
    params=_stacked(nnx.to_pure_dict(single)),
    tx=tx,
  )

  @nnx.jit
  def nnx_step(model, optimizer):
    grads = nnx.vmap(nnx.grad(lambda m, x: jnp.mean(m(x) ** 2)))(model, x)
    optimizer.update(model, grads, present=jnp.ones(M, bool))

  @jax.jit
  def linen_step(state):
    def loss(p, x):
      return jnp.mean(state.apply_fn({'params': p}, x) ** 2)

    return state.apply_gradients(
      grads=jax.vmap(jax.grad(loss))(state.params, x)
    )

  for _ in range(2 * H):
    nnx_step(model, optimizer)
    state = linen_step(state)
  _assert_close(
    optimizer.opt_state.global_params, state.opt_state.global_params
  )
  assert (
    np.abs(
      state.opt_state.global_params['kernel'] - single['kernel'][...]
    ).max()
    > 0.1
  )


def test_a_missing_island_axis_is_named():
  tx, params = A.diloco(optax.sgd(0.1), OUTER, H), _stacked(START)
  with pytest.raises(ValueError, match='leading island axis'):
    tx.init({'kernel': np.zeros((5, 4)), 'bias': np.zeros(4)})
  with pytest.raises(ValueError, match='leading island axis'):
    tx.update(START, tx.init(params), START)
  with pytest.raises(ValueError, match=r'jax\.vmap'):
    tx.update(START, tx.init(params), params)
  with pytest.raises(ValueError, match='`present` has the shape'):
    tx.update(params, tx.init(params), params, present=np.ones(2))


@pytest.mark.parametrize(
  'setting',
  [
    {'fragments': 3},
    {'overlap': H},
    {'merge': 'x'},
    {'adopt': 'x'},
    {'alpha': 0.5},
  ],
)
def test_a_bad_setting_is_named(setting):
  with pytest.raises(ValueError, match=next(iter(setting))):
    A.diloco(optax.sgd(0.1), OUTER, H, **setting)


def test_merge_takes_nested_pytrees_and_token_weight_is_traced():
  theta, tx = {'a': [jnp.ones(2)]}, optax.sgd(0.5)
  weights = jax.jit(A.token_weight)(jnp.array([2**17, 5]), jnp.array([4, 0]))
  assert weights.tolist() == [2**32, 0]
  new, _ = A.merge(
    theta, tx.init(theta), [theta] * 2, weights, tx=tx, is_embedding={}
  )
  _assert_close(new['a'][0], np.full(2, 0.5))


def _descend(tx, params, steps, extra=lambda step: {}):
  """Returns the state after steps with a gradient of 1."""

  def step(carry, k):
    params, state = carry
    updates, state = tx.update(
      optax.tree.ones_like(params), state, params, **extra(k)
    )
    return (optax.apply_updates(params, updates), state), None

  (_, state), _ = jax.lax.scan(
    step, (params, tx.init(params)), np.arange(1, steps + 1)
  )
  return state


def test_a_drain_at_any_step_loses_and_repeats_nothing():
  tx = A.diloco(optax.sgd(1.0), optax.sgd(0.5), 8, overlap=2, adopt='rebase')
  final = jax.jit(
    lambda at: _descend(tx, jnp.zeros(M), 16, lambda k: {'drain': k == at})
  )
  assert {float(final(at).global_params) for at in range(16)} == {-8}


def test_islands_that_differ_at_the_start_get_a_warning():
  with pytest.warns(UserWarning, match='islands start with different values'):
    A.diloco(optax.sgd(1.0), OUTER, H).init(TARGETS[0])


def test_a_huge_frozen_constant_skips_no_step():
  params = _stacked({'w': np.zeros(2), 'mask': np.array([0, -1e30])})
  inner = optax.partition(
    {'w': optax.sgd(0.5), 'mask': optax.set_to_zero()}, {x: x for x in params}
  )
  state = _descend(A.diloco(inner, optax.sgd(1.0), H), params, 8)
  assert state.skipped.tolist() == [0] * M
  _assert_close(state.global_params, {'w': -4, 'mask': params['mask'][0]})


@pytest.mark.parametrize('frozen', ['layers/kernel', 'layers/kernel[0::2,:,:]'])
def test_outer_labels_reach_slices_by_path_or_by_name(frozen):
  rules = {True: optax.set_to_zero(), False: optax.sgd(1.0)}
  outer = optax.partition(rules, lambda tree: {k: k == frozen for k in tree})
  params = _stacked(
    {'layers': {'kernel': np.zeros((4, 32, 32)), 'bias': np.zeros((4, 32))}}
  )
  state = _descend(A.diloco(optax.sgd(1.0), outer, H, fragments=2), params, H)
  layers = state.global_params['layers']
  assert layers['bias'].all()
  assert layers['kernel'].any((1, 2)).tolist() == [False, '[' in frozen] * 2


@pytest.mark.integration
@pytest.mark.parametrize(
  'settings', [{'merge': median}, {'merge': 'isotropic', 'upload': 'fp4_e3m0'}]
)
def test_a_mesh_with_explicit_axes_changes_nothing(settings):
  tx = A.diloco(optax.sgd(0.1), OUTER, 2, **settings)
  expected = _descend(tx, _stacked(START), 4).global_params
  with jax.set_mesh(jax.make_mesh((1, 1), ('island', 'fsdp'))):
    params = jax.device_put(_stacked(START), jax.P('island', 'fsdp'))
    _assert_close(_descend(tx, params, 4).global_params, expected)


@pytest.mark.integration
def test_the_island_axis_may_be_sharded_explicitly():
  companion = pathlib.Path(__file__).with_name('explicit_mesh_companion.py')
  root = str(companion.parents[2])
  variables = os.environ | {'JAX_NUM_CPU_DEVICES': '4', 'PYTHONPATH': root}
  subprocess.run(companions.command(companion), env=variables, check=True)
