"""How the trainer keeps an accelerator busy, tested with a CPU in its place."""

from concurrent import futures
import contextlib
import threading

import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.config.builtin import tiny
from diloco_jax.host import xla
from diloco_jax.runs import assembly

pytestmark = pytest.mark.integration


def make_trainer():
  run = config_lib.resolve(tiny.get_config())
  return assembly.make_trainer(run, assembly.make_task(run))


def batch(seed):
  rng = np.random.default_rng(seed)
  return {'tokens': rng.integers(256, size=(2, 17), dtype=np.int32)}


class Loss(float):
  """A result that notes how many batches were dispatched when it was read."""

  def __float__(self):
    self.read()
    return super().__float__()

  def copy_to_host_async(self):
    pass


def test_an_evaluation_empties_the_queue_only_at_its_end(monkeypatch):
  trainer = make_trainer()
  params, batches = trainer.init(), [batch(k) for k in range(32)]
  expected = trainer.evaluate(params, batches)
  measure, dispatched, behind = trainer.evaluation._measured, [], []

  def measured(params, state, batch, number):
    loss = Loss(measure(params, state, batch, number)['loss'])
    loss.read = lambda: behind.append(dispatched[-1] - number)
    dispatched.append(number)
    return {'loss': loss}

  monkeypatch.setattr(trainer.evaluation, '_measured', measured)
  monkeypatch.setattr(xla, 'platform', lambda mesh: 'gpu')
  assert trainer.evaluate(params, batches)['loss'] == expected['loss']
  assert behind == [2] * 30 + [1, 0]


@pytest.mark.parametrize(('platform', 'overlaps'), [('cpu', 1), ('gpu', 0)])
def test_threads_on_one_accelerator_dispatch_in_turn(
  monkeypatch, platform, overlaps
):
  trainers = [make_trainer() for _ in range(2)]
  both, met = threading.Barrier(2), []

  def meeting(step):
    def call(*arguments):
      with contextlib.suppress(threading.BrokenBarrierError):
        met.append(both.wait(30 if overlaps else 0.2))
      return step(*arguments)

    return call

  for x in trainers:
    x.train_step._step = meeting(x.compile(batch(0)))
  starts = [x.init() for x in trainers]
  monkeypatch.setattr(xla, 'platform', lambda mesh: platform)
  with futures.ThreadPoolExecutor(2) as pool:
    found = pool.map(lambda x, y: x.step(y, batch(0))[1], trainers, starts)
    assert np.isfinite(jax.device_get(list(found))).all()
  assert len(met) == 2 * overlaps


def test_an_evaluation_compiles_before_it_takes_the_lock(monkeypatch, caplog):
  trainer, compiled = make_trainer(), []
  params = trainer.init()

  @contextlib.contextmanager
  def dispatching(mesh):
    caplog.clear()
    yield
    compiled.extend(x for x in caplog.messages if 'XLA compilation' in x)

  monkeypatch.setattr(xla, 'platform', lambda mesh: 'gpu')
  monkeypatch.setattr(xla, 'dispatching', dispatching)
  with jax.log_compiles():
    assert np.isfinite(trainer.evaluate(params, [batch(0)])['loss'])
  assert not compiled


@pytest.mark.parametrize('is_first', [True, False])
def test_a_first_execution_on_a_gpu_runs_alone(monkeypatch, is_first):
  mesh, events = jax.sharding.Mesh(jax.devices()[:1], 'x'), []

  def step():
    events.append('dispatch')
    return None, 'own'

  monkeypatch.setattr(xla, 'platform', lambda mesh: 'gpu')
  monkeypatch.setattr(xla, '_newest_results', {jax.devices()[0]: 'other'})
  monkeypatch.setattr(jax, 'block_until_ready', events.append)
  xla.run_step(mesh, step, is_first=is_first)
  assert events == (['other', 'dispatch', 'own'] if is_first else ['dispatch'])
