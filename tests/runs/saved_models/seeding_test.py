"""A run starts from the caller's parameters, and `connect` says when not."""

import concurrent.futures
import contextlib
import queue

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax.errors import UserError
from diloco_jax.roles import process
from diloco_jax.runs.directory import prepare
from diloco_jax.runtimes.processes import serve
from diloco_jax.tasks.parameters_only import ParametersOnly

pytestmark = pytest.mark.integration

PRETRAINED = {'base': np.float32([1, 2]), 'head': np.float32([3, 4, 5])}


class Still:
  """Its parameters start at zero, and each step leaves them as they are."""

  def init(self, key):
    return {'base': jnp.zeros(2), 'head': jnp.zeros(3)}, {}

  def loss(self, params, state, batch, key, train):
    return jnp.sum(params['base']) + jnp.sum(params['head']), (state, {})

  def batches(self, split, lease):
    return iter([np.ones(8, np.float32)] * (1 if split == 'test' else 100))

  def inner_optimizer(self, options):
    return optax.set_to_zero()


class FrozenBase(Still):
  def is_frozen(self, path):
    return path == 'base'


def pretrained(config):
  return ParametersOnly(PRETRAINED)


def configured(**settings):
  config = config_lib.default_config()
  config.preset, config.islands, config.steps = 'diloco', 1, 2
  config.sync.period = 2
  config.metrics.tensorboard = False
  config.update_from_flattened_dict(settings)
  return config_lib.resolve(config)


@pytest.mark.parametrize(
  ('task', 'runtime'), [(Still(), 'virtual'), (FrozenBase(), 'threads')]
)
def test_run_starts_from_params(task, runtime):
  result = diloco_jax.run(task, configured(), runtime, params=PRETRAINED)
  np.testing.assert_equal(result.params, PRETRAINED)
  assert result.summary['eval_loss'] == 15


def test_a_run_resumes_only_with_the_same_params_or_none(tmp_path):
  run = configured()
  prepare.prepare(run, tmp_path, Still(), params=PRETRAINED).lock.release()
  other = PRETRAINED | {'base': np.float32([1, 0])}
  with pytest.raises(UserError, match='omit params to resume'):
    diloco_jax.run(Still(), run, workdir=tmp_path, params=other)
  # There is no checkpoint yet, so the syncer must read the initial parameters.
  result = diloco_jax.run(Still(), run, workdir=tmp_path)
  np.testing.assert_equal(result.params, PRETRAINED)
  longer = configured(steps=4)
  result = diloco_jax.run(Still(), longer, workdir=tmp_path, params=PRETRAINED)
  np.testing.assert_equal(result.params, PRETRAINED)


def test_params_that_do_not_fit_leave_no_run(tmp_path):
  with pytest.raises(UserError) as caught:
    diloco_jax.run(
      Still(), configured(), workdir=tmp_path, params={'base': np.ones(3)}
    )
  assert [x[:3] for x in caught.value.problems] == [
    ('params, base', 'shape (3,)', 'shape (2,), as in task.init'),
    ('params, head', 'nothing', 'shape (3,), as in task.init'),
  ]
  assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
  ('settings', 'arguments', 'dtype', 'warning'),
  [
    ({}, {'params': PRETRAINED}, jnp.float32, ''),
    ({'task': f'{__name__}:pretrained'}, {}, jnp.float32, ''),
    ({}, {'task': Still()}, jnp.float32, 'has replaced your parameters'),
    ({}, {}, jnp.bfloat16, 'round away'),
  ],
)
def test_connect(
  settings, arguments, dtype, warning, tmp_path, monkeypatch, capsys
):
  ours = {name: jnp.asarray(x, dtype) for name, x in PRETRAINED.items()}
  if not settings and not arguments:
    arguments = {'params': ours}
  addresses = queue.Queue()
  monkeypatch.setattr(serve, '_invite', lambda *x: addresses.put(x[-1]))
  monkeypatch.setattr(process, 'on_signals', lambda handler: None)
  monkeypatch.setattr(process, 'ending_at_once', contextlib.nullcontext)
  monkeypatch.setattr(process, 'choose_log', lambda *args: None)
  with concurrent.futures.ThreadPoolExecutor() as pool:
    run = configured(**settings)
    served = pool.submit(launch.serve, run, tmp_path, **arguments)
    served.add_done_callback(lambda _: addresses.put(None))
    address = addresses.get() or served.result()
    token = (tmp_path / 'token').read_text()
    island = diloco_jax.connect(address, ours, token=token, timeout_s=60)
    start = np.asarray(island.params['head'], np.float32).tolist()
    while not island.should_stop:
      island.step(island.params, tokens=1)
    island.close()
    assert served.result() == 0
  assert start == ([0, 0, 0] if 'task' in arguments else [3, 4, 5])
  lines = [x for x in capsys.readouterr().err.splitlines() if 'connect' in x]
  assert [warning in x for x in lines] == ([True] if warning else [])
