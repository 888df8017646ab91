"""A working day in one real Jupyter kernel."""

import pathlib

from jupyter_client import manager
import pytest

SET_UP = """
import time, jax, jax.numpy as jnp, numpy as np, optax, diloco_jax
from tests.comparisons import regression
jax.config.update('jax_num_cpu_devices', 2)
jax.set_mesh(mesh := jax.make_mesh((1, 2), ('data', 'model')))
task = regression.Task()
config = regression.config_of(
  {'islands': 2, 'steps': 16, 'data.batch': 8, 'sync.period': 4, 'sync.fragments': 1}
)
first = diloco_jax.run(task, config).summary['eval_loss']

class Slow(regression.Task):
  data_version = '1'  # A resume would otherwise read its batches to verify them.

  def batches(self, split, lease):
    for step, batch in enumerate(super().batches(split, lease)):
      if step == 80 and lease.lane == 0:
        print('INTERRUPT', flush=True)
      time.sleep(0.05 * (step >= 80))
      yield batch
"""
TRAIN = "config.steps = 2000; diloco_jax.run(Slow(), config, 'virtual', 'run')"
LOAD = """
params = diloco_jax.load('run', task).params
batch = regression.batch_of(99, rows=64)
kept = task.loss(params, {}, batch, jax.random.key(0), False)[0]
config.steps, config.branch_from = 300, 'run'
last = diloco_jax.run(task, config, 'virtual', 'branch').summary['eval_loss']
assert last < kept < first, (last, kept, first)
config.steps, config.branch_from, config.outer.rule = 16, '', '__main__:rule'
"""
SWEEP = """
def rule(options):
  return optax.sgd({})
rows = diloco_jax.sweep(
  config, 'sweep', grid={{'inner.lr': np.logspace(-2, -1, 2)}}, seeds=np.arange(1),
  task=task, baseline=False,
)
assert [x['status'] for x in rows] == ['ok', 'ok'], rows
"""
SAMPLE = """
from diloco_jax.config.builtin import tiny
text, key = diloco_jax.make_task(tiny.get_config()), jax.random.key(0)
assert text.sample(jax.device_get(text.init(key)[0]), 8, key)
"""
NAN = """
def faulty_penalty(v):
  return jnp.log(v - 1).sum()

class Faulty(regression.Task):
  def loss(self, params, *args):
    loss, rest = super().loss(params, *args)
    return loss + faulty_penalty(params['v']), rest

with jax.debug_nans():
  diloco_jax.run(Faulty(), config, 'virtual')
"""


@pytest.fixture
def cell(tmp_path, monkeypatch):
  """Runs a cell, checks its error and returns its output. It obeys INTERRUPT."""
  monkeypatch.setenv('PYTHONPATH', str(pathlib.Path(__file__).parents[2]))
  monkeypatch.setenv('IPYTHONDIR', str(tmp_path / 'ipython'))
  kernel, client = manager.start_new_kernel(120, cwd=str(tmp_path))

  def execute(code, error=None):
    texts = []

    def on_output(message):
      texts.append(message['content'].get('text', ''))
      if 'INTERRUPT' in texts[-1]:
        kernel.interrupt_kernel()

    reply = client.execute_interactive(
      code, output_hook=on_output, stop_on_error=False, timeout=300
    )['content']
    output = ''.join(texts + reply.get('traceback', []))
    assert reply.get('ename') == error, output
    return output

  yield execute
  client.stop_channels()
  kernel.shutdown_kernel(now=True)


@pytest.mark.slow
def test_a_working_day(cell):
  cell(SET_UP)
  cell(TRAIN, 'KeyboardInterrupt')
  assert 'resuming at step' in cell(TRAIN, 'KeyboardInterrupt')
  cell(LOAD)
  assert '0 of 2 runs are finished' in cell(SWEEP.format(1.0))
  assert '2 of 2 runs are finished' in cell(SWEEP.format(1.0))
  assert '0 of 2 runs are finished' in cell(SWEEP.format(0.5))
  assert 'jnp.log(v - 1)' in cell('%colors nocolor' + NAN, 'FloatingPointError')
  cell(SAMPLE)
  cell('made = task.init(jax.random.key(0)); task.init = lambda key: made')
  train = "diloco_jax.run(task, config, 'virtual')"
  assert 'jax.device_get' in cell(train, 'ValueError')
  cell(f'made = jax.device_get(made); {train}')
  cell('assert jax.sharding.get_mesh() == mesh')
