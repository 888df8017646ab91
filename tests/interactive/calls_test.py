"""A call respects the process that it is made in, and leaves it as it was."""

import contextlib
import gc
import os
import re
import signal
import threading
import time
import traceback

from flax import nnx
import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
import optax
import psutil
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.config import conversion
from diloco_jax.config.builtin import quickstart
from diloco_jax.errors import UserError
from diloco_jax.storage import arrays
from tests.comparisons import regression

SHORT = {
  'islands': 2,
  'steps': 8,
  'data.batch': 8,
  'sync.period': 4,
  'sync.fragments': 1,
}
UNTIMED = pytest.mark.slow, pytest.mark.untimed
OTHERS = (
  pytest.param('threads', marks=pytest.mark.slow),
  pytest.param('one_program', marks=UNTIMED),
)
everywhere = pytest.mark.parametrize('runtime', ['virtual', *OTHERS])


def config_of(settings=None):
  return regression.config_of(SHORT | (settings or {}))


def loss_of(task, runtime='virtual', settings=None, **arguments):
  result = diloco_jax.run(task, config_of(settings), runtime, **arguments)
  return result.summary['eval_loss']


def held_out(params):
  batch = regression.batch_of(99, rows=64)
  return regression.Task().loss(params, {}, batch, jax.random.key(0), False)[0]


class Disturbed(regression.Task):
  """Calls a function when the first island reads its 60th batch."""

  def __init__(self, disturb):
    self.pending = [disturb]

  def batches(self, split, lease):
    for step, batch in enumerate(super().batches(split, lease)):
      if step == 60 and lease.lane == 0 and self.pending:
        self.pending.pop()()
      time.sleep(0.002)
      yield batch


def signalling(number):
  return Disturbed(lambda: os.kill(os.getpid(), number))


@pytest.fixture(autouse=True)
def default_handlers():
  wanted = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGTERM: signal.SIG_DFL,
  }
  before = {k: signal.signal(k, x) for k, x in wanted.items()}
  yield
  assert {k: signal.signal(k, x) for k, x in before.items()} == wanted


@everywhere
@pytest.mark.parametrize('number', [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_keeps_the_model_without_a_workdir(
  runtime, number, capsys, tmp_path, monkeypatch
):
  monkeypatch.setattr('tempfile.tempdir', str(tmp_path))
  task = signalling(number)
  with pytest.raises(KeyboardInterrupt):
    loss_of(task, runtime, {'steps': 2000})
  folder = re.search(r'is kept in (\S+)', ''.join(capsys.readouterr()))[1]
  first = held_out(task.init(jax.random.key(0))[0])
  assert held_out(diloco_jax.load(folder, task).params) < first / 2


@pytest.mark.parametrize('preset', ['decoupled_diloco', 'data_parallel'])
def test_an_interrupted_run_branches_and_resumes(preset, tmp_path):
  # After the signal, data parallelism trains on until it publishes at step 100.
  steps = 150 if preset == 'data_parallel' else 100
  task, settings = signalling(signal.SIGINT), {'steps': steps, 'preset': preset}
  params = task.init(jax.random.key(5))[0]
  with pytest.raises(KeyboardInterrupt):
    loss_of(task, 'virtual', settings, workdir=tmp_path / 'a', params=params)
  branch = config_of(settings | {'branch_from': str(tmp_path / 'a')})
  result = diloco_jax.run(task, branch, 'virtual', tmp_path / 'b')
  assert 36 <= result.history['island_0'][-1]['step'] <= 55
  kept = held_out(diloco_jax.load(tmp_path / 'a', task).params)
  assert result.summary['eval_loss'] < kept < held_out(params) / 2
  again = loss_of(
    task, 'virtual', settings, workdir=tmp_path / 'a', params=params
  )
  assert again < kept


def test_a_handler_of_the_caller_keeps_its_signal():
  seen = []
  signal.signal(signal.SIGTERM, lambda *_: seen.append(1))
  assert loss_of(signalling(signal.SIGTERM), settings={'steps': 80}) and seen
  signal.signal(signal.SIGTERM, signal.SIG_DFL)


def test_a_sweep_resumes_an_interrupted_run(tmp_path):
  task, config = signalling(signal.SIGINT), config_of({'steps': 80})
  with pytest.raises(KeyboardInterrupt):
    diloco_jax.sweep(config, tmp_path, task=task, baseline=False)
  (row,) = diloco_jax.sweep(config, tmp_path, task=task, baseline=False)
  whole = loss_of(task, settings={'steps': 80})
  assert (row['resumes'], row['eval_loss']) == (1, pytest.approx(whole, 0.01))


def device_bytes():
  return sum(x.nbytes for x in jax.live_arrays())


@pytest.fixture
def no_collections():
  gc.collect()
  gc.disable()
  yield
  gc.enable()


LARGE = 1 << 14


class Large(Disturbed):
  def init(self, key):
    return super().init(key)[0] | {'large': jnp.zeros(LARGE)}, {}


@pytest.mark.parametrize(
  'runtime', [pytest.param('virtual', marks=UNTIMED), *OTHERS]
)
def test_twenty_runs_hold_what_one_holds(runtime, tmp_path, no_collections):
  before, settings, found = device_bytes(), dict(jax.config.values), []
  for k in range(20):
    loss_of(Large(None), runtime, workdir=tmp_path / str(k))
    diloco_jax.load(tmp_path / str(k), Large(None))
    found.append(
      (device_bytes(), threading.active_count(), psutil.Process().num_fds())
    )
  assert found[-1][:2] == found[0][:2]
  # A checkpoint's file can stay open for a moment after `load` has returned.
  files = [x[2] for x in found]
  assert min(files[-3:]) == min(files[:3])
  assert found[0][0] - before < LARGE
  assert jax.config.values == settings


@everywhere
@pytest.mark.parametrize(
  'disturb', [lambda: 1 / 0, lambda: os.kill(os.getpid(), signal.SIGINT)]
)
def test_a_kept_error_holds_no_device_memory(
  runtime, disturb, tmp_path, no_collections
):
  before = device_bytes()
  with pytest.raises((ZeroDivisionError, KeyboardInterrupt)) as kept:
    loss_of(Large(disturb), runtime, {'steps': 2000}, workdir=tmp_path)
  assert kept.tb and device_bytes() - before < LARGE


def test_a_sweep_holds_no_device_memory(tmp_path, no_collections):
  before = device_bytes()
  for _ in range(2):
    diloco_jax.sweep(config_of(), tmp_path, task=Large(None), baseline=False)
    assert device_bytes() - before < LARGE


class Annotated(regression.Task):
  def init(self, key):
    init = nnx.with_partitioning(nnx.initializers.normal(), (None, 'model'))
    layer = nnx.Linear(8, 4, kernel_init=init, rngs=nnx.Rngs(key))
    return {'w': layer.kernel[...], 'v': layer.bias[...]}, {}


class Constrained(regression.Task):
  def loss(self, params, state, batch, key, train):
    batch = jax.lax.with_sharding_constraint(batch, jax.P('data'))
    return super().loss(params, state, batch, key, train)


class MadeEarlier(regression.Task):
  def __init__(self):
    self.made = Annotated().init(jax.random.key(0))

  def init(self, key):
    return self.made


@everywhere
@pytest.mark.parametrize('make', [regression.Task, Annotated, MadeEarlier])
def test_an_explicit_mesh_disturbs_nothing(runtime, make, tmp_path):
  mesh = jax.make_mesh((1, 1), ('data', 'model'))
  with jax.set_mesh(mesh):
    loss = loss_of(make(), runtime, workdir=tmp_path)
    params = diloco_jax.load(tmp_path, make()).params
    assert held_out(params) == pytest.approx(loss, rel=1e-4)
    assert jax.sharding.get_mesh() == mesh


def test_a_loss_may_name_the_axes_of_the_callers_mesh():
  with jax.set_mesh(jax.sharding.Mesh(jax.devices()[:1], 'data')):
    loss = loss_of(Constrained())
  assert loss == loss_of(regression.Task())


class Watching(regression.Task):
  def __init__(self, look):
    self.look, self.seen = look, set()

  def loss(self, params, state, batch, key, train):
    self.seen.add((train, self.look(batch)))
    return super().loss(params, state, batch, key, train)


@everywhere
def test_the_precision_reaches_the_loss_and_the_outer_optimizer(runtime):
  task, outer = Watching(lambda _: jax.default_matmul_precision.value), set()

  def update(gradients, _):
    outer.add(task.look(None))
    return jax.tree.map(jnp.negative, gradients)

  with jax.default_matmul_precision('highest'):
    loss_of(task, runtime, outer_optimizer=optax.stateless(update))
  assert task.seen == {(True, 'highest'), (False, 'highest')}
  assert outer == {'highest'}


@everywhere
def test_disable_jit_gives_values_or_advice(runtime, capsys):
  task = Watching(lambda batch: isinstance(batch['x'], jax.core.Tracer))
  with jax.disable_jit(), jax.debug_nans():
    loss = loss_of(task, runtime)
  if runtime == 'virtual':
    assert (True, False) in task.seen
    assert loss == pytest.approx(loss_of(regression.Task()), rel=1e-4)
  else:
    assert loss and 'launch.runtime=virtual' in ''.join(capsys.readouterr())


class Printing(regression.Task):
  def loss(self, params, state, batch, key, train):
    print(
      'largest', float(jax.lax.stop_gradient(batch['x'] @ params['w']).max())
    )
    return super().loss(params, state, batch, key, train)


def test_without_jit_a_loss_may_depend_on_values(capsys):
  with jax.disable_jit():
    assert loss_of(Printing())
  assert capsys.readouterr().out.count('largest') > 16


class Faulty(regression.Task):
  def loss(self, params, state, batch, key, train):
    loss, rest = super().loss(params, state, batch, key, train)
    room = jnp.log(0.02 - jax.lax.stop_gradient(jnp.abs(params['v']).max()))
    return loss + room, rest


@everywhere
@pytest.mark.parametrize('accumulate', [1, 2])
def test_debug_nans_leads_to_the_line_of_a_later_step(
  runtime, accumulate, capsys
):
  with jax.debug_nans(), pytest.raises(Exception, match='nan') as error:
    loss_of(Faulty(), runtime, {'inner.accumulate': accumulate})
  if runtime == 'one_program':
    assert 'launch.runtime=virtual' in ''.join(capsys.readouterr())
  else:
    assert 'room = jnp.log' in ''.join(traceback.format_tb(error.tb))


def test_numpy_values_name_the_same_runs(tmp_path):
  def rows(config, array):
    grid = {
      'inner.lr': array([0.1], 'f4'),
      'sync.period': list(array([4], 'i8')),
    }
    seeds, task = array([1], 'i4'), regression.Task()
    return diloco_jax.sweep(
      config, tmp_path, grid=grid, seeds=seeds, task=task, baseline=False
    )

  config = config_of({'inner.lr': np.float64(0.5), 'outer.lr': np.float64(0.5)})
  config.task = 'tests.comparisons.regression:Task'
  config.task_args = {'widths': np.arange(2), 'scale': jnp.float32(0.1)}
  run = diloco_jax.config.resolve(config)
  assert run.task_args == {'widths': (0, 1), 'scale': 0.1}
  assert rows(config, np.array) == rows(run, lambda x, _: x)
  assert len(list((tmp_path / 'runs').iterdir())) == 1


@pytest.mark.parametrize(
  'settings', [{}, {'preset': 'data_parallel'}, {'method': 'fedbuff'}]
)
def test_a_resolved_config_can_be_edited_again(settings):
  config = quickstart.get_config()
  config.update(settings)
  run = diloco_jax.config.resolve(config)
  assert diloco_jax.config.resolve(conversion.editable(run)).sync == run.sync
  assert diloco_jax.make_task(config).data == diloco_jax.make_task(run).data


def test_a_frozen_config_takes_objects():
  frozen, tx = ml_collections.FrozenConfigDict(config_of()), optax.sgd(0.5)
  result = diloco_jax.run(
    regression.Task(), frozen, 'virtual', outer_optimizer=tx
  )
  assert result.summary['eval_loss'] == loss_of(
    regression.Task(), outer_optimizer=tx
  )


def test_a_plain_init_sees_a_changed_variable():
  task, value = regression.Task(), 0.0
  task.init = lambda key: (
    {'w': jnp.ones((8, 4)), 'v': jnp.full(4, value, 'f4')},
    {},
  )
  first = loss_of(task)
  value = 9.0
  assert loss_of(task) > 100 * first


def test_a_file_system_without_locks_is_named(tmp_path, monkeypatch):
  def unsupported(*_):
    raise NotImplementedError('failed to lock')

  monkeypatch.setattr(arrays.Folder, 'create', unsupported)
  with pytest.raises(UserError, match='failed to lock'):
    loss_of(regression.Task(), workdir=tmp_path)


@pytest.mark.parametrize('head', ['', '\n', '# A comment.\n'])
def test_a_flag_file_may_have_a_byte_order_mark(head, tmp_path, capsys):
  (tmp_path / 'flags').write_text(
    f'{head}--config=tiny\n--workdir=run', 'utf-8-sig'
  )
  with contextlib.chdir(tmp_path), jax.disable_jit():
    assert main.main(['diloco-jax', 'train', '--flagfile=flags']) == 2
  assert 'jax_disable_jit' in capsys.readouterr().err
