"""A loop's optimizer, schedules and NNX state survive joining and loading."""

import contextlib
import queue
import threading
import time
from unittest import mock

from flax import nnx
from flax.training import train_state
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax.island.own_loop import extra_state
from diloco_jax.island.own_loop.arguments import Arguments
from diloco_jax.roles import process
from diloco_jax.tasks.parameters_only import ParametersOnly
from tests.island.own_loop import loop

OWN = {'u': jnp.arange(4.0), 'v': jnp.zeros(3)}
RUNS = jax.tree.map(lambda x: x + 5, OWN)
SCHEDULE = optax.linear_schedule(0.1, 0.02, 80)
contrib = optax.contrib


def _assert_close(got, expected):
  for x, y in zip(*map(jax.tree.leaves, (got, expected)), strict=True):
    np.testing.assert_allclose(x, y, atol=1e-4)


@contextlib.contextmanager
def _serving(folder, params):
  config, stops = config_lib.default_config(), queue.Queue()
  config.islands, config.steps, config.outer.lr = 1, 40, 0.5
  config.sync.period, config.sync.fragments = 4, 2
  config.metrics.status_port, config.metrics.tensorboard = -1, False
  thread = threading.Thread(
    target=launch.serve,
    args=(config_lib.resolve(config), folder),
    kwargs={'params': params},
  )
  with mock.patch.object(process, 'on_signals', stops.put):
    thread.start()
    stop = stops.get(timeout=120)
  try:
    yield
  finally:
    stop('interrupted')
    thread.join()


@pytest.mark.parametrize(
  'init',
  [
    contrib.schedule_free_adamw().init,
    contrib.prodigy().init,
    contrib.dog().init,
    contrib.dowg().init,
    contrib.cocob().init,
    contrib.mechanize(optax.adam(1.0)).init,
    optax.adam(1.0).init,
    optax.masked(optax.adam(1.0), {'u': False, 'v': True}).init,
    lambda x: {'master': x},
  ],
)
def test_the_state_is_as_if_it_had_been_made_after_joining(init):
  given = Arguments(OWN, init(OWN), None, None, False)
  _assert_close(given.first_extra(init(OWN), None, 0, RUNS), init(RUNS))


def _lookahead(step_size, every):
  """Returns the parameters after one synchronization without a gradient."""
  extra = {'slow': OWN}
  copies = extra_state.Copies(OWN, extra)
  extra = copies.begin(extra, RUNS, True)
  for _ in range(every - 1):
    extra, _ = copies.after_step(extra, RUNS)
  slow = optax.incremental_update(RUNS, extra['slow'], step_size)
  extra, params = copies.after_step(
    {'slow': slow}, jax.tree.map(jnp.copy, slow)
  )
  copies.before_merge(params, [0, 1])
  _assert_close(copies.moved(extra, params), params)
  return params


@pytest.mark.parametrize('step_size', [0.05, 0.3, 0.5, 0.8, 0.95, 1.0])
def test_slow_weights_do_not_undo_the_join(step_size, capsys):
  _assert_close(_lookahead(step_size, 5), RUNS)
  assert 'warning' not in capsys.readouterr().err


def test_a_copy_that_changes_too_late_is_reported(capsys):
  _lookahead(0.5, 120)
  assert capsys.readouterr().err.count('may have undone training') == 1


def test_merges_move_master_weights_but_not_reference_weights():
  extra = {'master': OWN, 'reference': OWN}
  copies = extra_state.Copies(OWN, extra)
  copies.begin(extra, OWN, True)
  stepped = jax.tree.map(lambda x: x + 1, OWN)
  copies.before_merge(stepped, [0, 1])
  _assert_close(copies.moved(extra | {'master': stepped}, RUNS), [RUNS, OWN])


@pytest.mark.integration
def test_a_schedule_free_optimizer_follows_the_run(tmp_path, capsys):
  tx = contrib.schedule_free_adamw(1e-2)
  with _serving(tmp_path, RUNS):
    island, merges = loop.connect(tmp_path, OWN, extra=tx.init(OWN)), 0
    while not island.should_stop:
      updates, state = jax.jit(tx.update)(RUNS, island.extra, island.params)
      params = optax.apply_updates(island.params, updates)
      offset = optax.tree.sub(state.z, params)
      time.sleep(0.01)
      island.step(params, tokens=1, extra=state)
      _assert_close(optax.tree.sub(island.extra.z, island.params), offset)
      merges += island.extra is not state
  assert merges and 'undo' not in capsys.readouterr().err
  assert 4.5 < diloco_jax.load(tmp_path, ParametersOnly(OWN)).params['v'][0] < 5


class Model(nnx.Module):
  def __init__(self, seed):
    rngs = nnx.Rngs(seed)
    self.linear, self.norm = (
      nnx.Linear(4, 4, rngs=rngs),
      nnx.BatchNorm(4, rngs=rngs),
    )
    self.dropout = nnx.Dropout(0.5, rngs=rngs)

  def __call__(self, x):
    return self.dropout(self.norm(self.linear(x)))


@pytest.mark.parametrize(
  'form', [lambda x: x, nnx.state, lambda x: nnx.to_pure_dict(nnx.state(x))]
)
@pytest.mark.parametrize(
  'tx', [optax.adam(SCHEDULE), optax.inject_hyperparams(optax.adam)(SCHEDULE)]
)
def test_an_nnx_schedule_continues_at_the_runs_step(form, tx):
  model = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
  optimizer, params = nnx.Optimizer(model, tx, wrt=nnx.Param), nnx.state(model)
  extra = Arguments(params, form(optimizer), None, None, False).first_extra(
    form(optimizer), None, 40, params
  )
  if isinstance(extra, nnx.Optimizer):
    optimizer = extra
  else:
    nnx.update(optimizer, extra)
  optimizer.update(model, jax.tree.map(jnp.ones_like, params))
  _assert_close(-model.bias[0], SCHEDULE(40))


def test_an_nnx_newcomer_gets_a_peers_statistics_and_keeps_its_random_key():
  model, peer = Model(0), Model(1)
  peer(jnp.eye(4))
  (params, own), (_, theirs) = (
    nnx.state(x, nnx.Param, ...) for x in (model, peer)
  )
  given = Arguments(params, own, None, None, False)
  nnx.update(
    model,
    given.first_extra(
      own, jax.device_get(given.extra.inward(theirs)), 1, params
    ),
  )
  _assert_close(model.norm.mean, peer.norm.mean)
  assert model.dropout.rngs.key[...] == Model(0).dropout.rngs.key[...]
  assert model.dropout.rngs.count[...] == 1


@pytest.mark.integration
def test_an_nnx_model_is_loaded_with_its_state(tmp_path):
  model, loaded = Model(0), Model(2)
  optimizer = nnx.Optimizer(model, optax.adam(SCHEDULE), wrt=nnx.Param)

  @nnx.jit
  def train_step(model, optimizer):
    optimizer.update(model, nnx.grad(lambda x: x(jnp.eye(4)).var())(model))

  with _serving(tmp_path, nnx.state(Model(1), nnx.Param)):
    params, state = nnx.state(model, nnx.Param, ...)
    island = loop.connect(tmp_path, params, extra=(nnx.state(optimizer), state))
    while not island.should_stop:
      opt_state, state = island.extra
      nnx.update(model, island.params, state)
      nnx.update(optimizer, opt_state)
      train_step(model, optimizer)
      params, state = nnx.state(model, nnx.Param, ...)
      island.step(
        params, tokens=4, extra=(nnx.state(optimizer), state), state=state
      )
  trained = diloco_jax.load(
    tmp_path, ParametersOnly(*nnx.state(loaded, nnx.Param, ...))
  )
  nnx.update(loaded, trained.params, trained.state)
  nnx.update(model, trained.params)
  _assert_close(
    (loaded(jnp.eye(4)), loaded.norm.var), (model(jnp.eye(4)), model.norm.var)
  )


@pytest.mark.integration
@pytest.mark.parametrize('fixed', [None, ['reference']])
def test_joining_moves_master_weights_but_never_a_reference(tmp_path, fixed):
  extra = jax.tree.map(jnp.array, {'master': OWN, 'reference': OWN})
  with _serving(tmp_path, RUNS):
    island = loop.connect(tmp_path, OWN, extra=extra, fixed=fixed)
    while not island.should_stop:
      master = jax.tree.map(lambda x: x + 0.01, island.extra['master'])
      extra = island.extra | {'master': master}
      island.step(jax.tree.map(jnp.array, master), tokens=1, extra=extra)
      _assert_close(island.extra, [island.params, OWN])
      assert 5 <= island.params['v'][0] < 6
      time.sleep(0.01)
    island.close()


@pytest.mark.integration
def test_a_whole_train_state_can_be_the_extra_state(tmp_path):
  state = train_state.TrainState.create(
    apply_fn=None, params=jax.tree.map(jnp.array, OWN), tx=optax.adam(0.1)
  )
  step = jax.jit(lambda x: x.apply_gradients(grads=x.params))
  with _serving(tmp_path, RUNS):
    island = loop.connect(tmp_path, state.params, extra=state)
    state = island.extra.replace(params=island.params)
    while not island.should_stop:
      state = step(state)
      state = state.replace(
        params=island.step(state.params, tokens=1, extra=state)
      )
      time.sleep(0.01)
    island.close()
  assert state.step >= 40
  assert 0.5 < state.params['v'][0] < 4.5
