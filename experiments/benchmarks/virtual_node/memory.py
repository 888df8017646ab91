"""Measures what an island takes in virtual time, beside what `plan` predicts.

  python -m experiments.benchmarks.virtual_node.memory

It adds up the distinct buffers on the first of four CPU devices after each step. The
host's bytes are those that NumPy and Python hold. No compiled program's temporary
memory is in either figure.
"""

import os

os.environ['JAX_PLATFORMS'] = 'cpu'
os.environ['XLA_FLAGS'] = '--xla_force_host_platform_device_count=4'

import pathlib
import tempfile
import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np

import diloco_jax
from diloco_jax.planner import estimate
from diloco_jax.runs.memory import virtual_memory
from experiments import results

HERE = pathlib.Path(__file__).parent
WIDTH, LAYERS, PERIOD = 256, 24, 24
SIZE = LAYERS * WIDTH**2
_peaks = {'device': 0, 'host': 0}


def _measure():
  first = jax.devices()[0]
  buffers = {
    x.unsafe_buffer_pointer(): x.nbytes
    for x in jax.live_arrays()
    if x.devices() == {first} and x.size >= WIDTH
  }
  found = {
    'device': sum(buffers.values()),
    'host': tracemalloc.get_traced_memory()[0],
  }
  _peaks.update({k: max(x, _peaks[k]) for k, x in found.items()})


class Task:
  """Equal square layers."""

  def __init__(self, config):
    del config

  def init(self, key):
    del key
    return {f'layer_{k:02d}': jnp.eye(WIDTH) for k in range(LAYERS)}, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    y = batch['x']
    for matrix in params.values():
      y = jnp.tanh(y @ matrix)
    return jnp.mean((y - batch['x'] / 4) ** 2), (state, {})

  def batches(self, split, lease):
    rng = np.random.default_rng([lease.lane, lease.begin] if lease else 0)
    for step in range(1000 if split == 'train' else 1):
      if step > PERIOD and lease.lane == 0:
        _measure()
      yield {'x': rng.normal(size=(1, WIDTH)).astype(np.float32)}


def _run(islands, **settings):
  """Returns the measured and the planned bytes for each parameter."""
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(
    {
      'task': f'{__spec__.name}:Task',
      'islands': islands,
      'steps': 72,
      'sync.period': PERIOD,
      'data.batch': 1,
      'mesh.data': 1,
      'launch.runtime': 'virtual',
    }
    | settings
  )
  machine = estimate.compiled_plan(diloco_jax.config.resolve(config))[0].virtual
  planned = machine.first_device | {virtual_memory.MERGE: 0}
  # They exist only while a merge is being dispatched, and so between two samples.
  planned.pop('gathered contributions')
  _peaks.update(device=0, host=0)
  tracemalloc.start()
  diloco_jax.run(Task(config), config, 'virtual')
  tracemalloc.stop()
  return {k: x / SIZE for k, x in _peaks.items()} | {
    'planned': sum(planned.values()) / SIZE
  }


def main():
  with tempfile.TemporaryDirectory() as folder:
    trace = pathlib.Path(folder, 'trace.csv')
    lines = [f'0,add,{k}' for k in range(16)]
    lines += [
      f'{30 + k},{x}'
      for k in range(1, 9)
      for x in (f'remove,{k}', f'add,new{k}')
    ]
    lines += [f'45,remove,{k}' for k in range(9, 16)]
    trace.write_text('\n'.join(['seconds,event,machine', *lines]))
    for case, islands, settings in (
      ('one island on each device', 4, {}),
      ('four islands on each device', 16, {}),
      ('four on each, async_diloco', 16, {'preset': 'async_diloco'}),
      ('four on each, on a trace', 16, {'chaos': str(trace)}),
    ):
      found = {k: round(x, 2) for k, x in _run(islands, **settings).items()}
      row = {'case': f'memory, {case}', 'islands': islands, **found}
      print(row, flush=True)
      results.keep(HERE, row, key=['case'])


if __name__ == '__main__':
  main()
