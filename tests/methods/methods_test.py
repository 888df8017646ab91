"""Each method of the gallery follows its equations on the runtimes that it names."""

import inspect
import itertools
import pickle
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax import methods
from diloco_jax.methods import common
from diloco_jax.methods import splus
from experiments.methods import __main__ as command
from experiments.methods import training
from tests.methods import equations

pytestmark = pytest.mark.integration

SETUP = common.Setup(equations.M, equations.STEPS, equations.H)
START = {'w': equations.START}
IN_CI = {
  ('demo', 'virtual'),
  ('sparseloco', 'threads'),
  ('eager', 'one_program'),
  ('qsr', 'one_program'),
}


def loss(params, batch):
  return 0.5 * jnp.sum((params['w'] - batch['x'].mean(0)) ** 2)


class Task:
  def init(self, key):
    return START, {}

  def loss(self, params, state, batch, key, train):
    return loss(params, batch), (state, {})

  def batches(self, split, lease):
    if split != 'train':
      return [{'x': equations.TARGETS[0, :1]}]
    return (
      {'x': equations.TARGETS[t % SETUP.steps, [lease.lane]]}
      for t in itertools.count(lease.begin)
    )


def in_the_loop(method, targets):
  train = jax.jit(lambda x: training.loop(method, loss, START, {'x': x}))
  return train(targets[:, :, None])['w']


def cases():
  for name, make in command.METHODS.items():
    method = make(SETUP)
    # On the other runtimes, data parallelism has a test of its own.
    is_parallel = method.is_data_parallel
    for runtime in ['transformation'] if is_parallel else method.runtimes:
      is_in_ci = runtime == 'transformation' or (name, runtime) in IN_CI
      yield pytest.param(
        name, runtime, marks=[] if is_in_ci else [pytest.mark.extended]
      )


@pytest.mark.parametrize(('name', 'runtime'), [*cases()])
def test_it_follows_its_equations(name, runtime, monkeypatch):
  monkeypatch.setattr(splus, 'REFRESH_EVERY', equations.REFRESH_EVERY)
  make = methods.METHODS[name]
  method = make(SETUP)
  if runtime == 'transformation':
    found = in_the_loop(method, equations.TARGETS)
  else:
    config = training.make_config(SETUP, seed=0)
    config.data.batch = 1
    arguments = (
      {'method': name} if method.due else training.configure(config, method)
    )
    result = diloco_jax.run(Task(), config, runtime, **arguments)
    found = result.params['w']
    if runtime == 'virtual':
      sent = training.bytes_sent(method, START)
      assert result.summary['bytes_up'] == SETUP.islands * sent
  expected = getattr(equations, name)(**common.hyperparameters(make))
  np.testing.assert_allclose(found, expected, atol=2e-5)


@pytest.mark.parametrize('name', ['demo', 'sparseloco'])
def test_the_mean_over_all_islands_follows_its_equations(name):
  make = methods.METHODS[name]
  values = common.hyperparameters(make) | {'as_published': False}
  found = in_the_loop(make(SETUP, **values), equations.TARGETS)
  expected = getattr(equations, name)(**values)
  np.testing.assert_allclose(found, expected, atol=2e-5)


@pytest.mark.extended
@pytest.mark.parametrize('runtime', ['virtual', 'threads', 'one_program'])
@pytest.mark.parametrize('name', ['parallel_adamw', 'parallel_muon'])
def test_data_parallelism_follows_its_equations(name, runtime):
  make = methods.METHODS[name]
  config = training.make_config(SETUP, seed=0)
  config.data.batch = 1
  result = diloco_jax.run(Task(), config, runtime, method=make)
  expected = getattr(equations, name)(**common.hyperparameters(make))
  np.testing.assert_allclose(result.params['w'], expected, atol=2e-5)


@pytest.mark.parametrize(
  'name', [x for x in methods.SYNCHRONOUS if x != 'spes']
)
def test_the_global_model_reaches_the_optimum_of_a_quadratic(name):
  setup = common.Setup(islands=4, steps=2000, period=4)
  random = np.random.default_rng(1)
  optimum = 0.1 * random.normal(size=equations.START.shape)
  noise = 0.01 * random.normal(
    size=(setup.steps, setup.islands, *optimum.shape)
  )
  found = in_the_loop(methods.METHODS[name](setup), np.float32(optimum + noise))
  before, after = (np.sum((x - optimum) ** 2) for x in (equations.START, found))
  assert after < 1e-3 * before


def test_shared_optimizer_state_counts_as_traffic():
  # The 32 steps have 8 merges, 2 means of the first moment and 1 of the second.
  for name, messages in {'diloco': 8, 'des_loc': 11, 'scaffold': 16}.items():
    method = methods.METHODS[name](SETUP)
    assert training.bytes_sent(method, START) == messages * 4 * 256


@pytest.mark.parametrize('name', [*methods.GALLERY, 'fedavg', 'fedadam'])
def test_the_file_is_short_and_uses_only_the_public_api(name):
  text = inspect.getsource(inspect.getmodule(methods.METHODS[name]))
  assert len(text.splitlines()) <= 100
  assert 'arXiv' in text and 'Departures' in text
  assert re.search(f'(--config.method=|-m experiments.methods ){name}', text)
  for line in re.findall('.*diloco_jax.*', text):
    assert re.match(r'from diloco_jax( import algorithm$|\.methods)', line)
  assert set(re.findall(r'algorithm\.(\w+)', text)) <= set(algorithm.__all__)


@pytest.mark.parametrize(
  ('arguments', 'cause'),
  [
    ('gossip', 'muloco'),
    ('qsr --runtime=virtual', 'transformation'),
    ('demo --lr=nan', '--lr'),
    ('demo --islands=0', 'islands: got 0'),
  ],
)
def test_bad_arguments_are_refused(arguments, cause, capsys):
  with pytest.raises(SystemExit, match='2'):
    command.main(arguments.split())
  assert cause in capsys.readouterr().err


def test_a_method_can_be_pickled_and_has_a_stable_name():
  for make in (*methods.METHODS.values(), common.Method):
    assert pickle.loads(pickle.dumps(make)) is make
  stored = diloco_jax.config.method.named(methods.METHODS['demo'])
  assert stored == 'demo'


@pytest.mark.slow
@pytest.mark.untimed
def test_the_command_trains(capsys):
  command.main(['elastic', '--steps=48', '--islands=2'])
  assert float(re.search(r'loss ([\d.]+)', capsys.readouterr().out)[1]) < 4
