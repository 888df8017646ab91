"""Counts how evenly the islands of a trace are spread over eight devices.

  python -m experiments.benchmarks.virtual_node.placement G4DN_TRACE

A simulated step takes as long as the fullest device needs for its islands, and with
even dealing that device has an eighth of them, rounded up. No time is measured.
"""

import os

os.environ['JAX_PLATFORMS'] = 'cpu'
os.environ['XLA_FLAGS'] = '--xla_force_host_platform_device_count=8'

import collections
import math
import pathlib
import sys
from unittest import mock

import jax.numpy as jnp
import numpy as np

import diloco_jax
from diloco_jax.chaos import trace
from diloco_jax.runtimes.virtual import contents
from experiments import results
from experiments.studies.traces import run as traces

HERE = pathlib.Path(__file__).parent
DEVICES = 8


class Task:
  """Calls `on_step` for each training batch."""

  def __init__(self, on_step):
    self._on_step = on_step

  def init(self, key):
    del key
    return {'w': jnp.zeros(4)}, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    return jnp.mean((batch['x'] @ params['w'] - 1) ** 2), (state, {})

  def batches(self, split, lease):
    del lease
    while split == 'train':
      self._on_step()
      yield {'x': np.ones((1, 4), np.float32)}
    yield {'x': np.ones((1, 4), np.float32)}


def placements(path):
  """Returns the device of each live island, for each second of the trace."""
  make, islands, found = contents.Contents.island, {}, {}

  def note(self, index, saved):
    island = make(self, index, saved)
    device = self.step_of(index).model.mesh.device_ids.item()
    islands[index] = self, island, device
    return island

  def on_step():
    for owner, _, _ in [*islands.values()][:1]:
      found[int(owner.now())] = {
        k: device for k, (_, x, device) in islands.items() if not x.is_released
      }

  config = diloco_jax.config.default_config()
  config.method, config.sync.period = 'fedbuff', 24
  config.islands, config.steps = traces.MEAN_SIZE['g4dn'], traces.STEPS_MAX
  config.chaos, config.chaos_speedup = str(path), traces.SPEEDUP
  config.data.batch = config.mesh.data = 1
  with mock.patch.object(contents.Contents, 'island', note):
    diloco_jax.run(Task(on_step), config, 'virtual')
  end_s = trace.last_change(trace.load(str(path), traces.SPEEDUP))
  return [x for at, x in found.items() if at <= end_s]


def main():
  seconds = placements(traces.checked_path('g4dn', sys.argv[1]))

  def turns(devices_of):
    loads = (collections.Counter(devices_of(x)).values() for x in seconds)
    return sum(map(max, loads))

  even = sum(math.ceil(len(x) / DEVICES) for x in seconds)
  dealt = turns(dict.values)
  by_index = turns(lambda live: (k % DEVICES for k in live))
  row = {
    'case': 'placement on G4dn',
    'simulated_s': len(seconds),
    'speed_of_even': round(even / dealt, 3),
    'speed_of_even_by_index': round(even / by_index, 3),
    'busy': round(sum(map(len, seconds)) / DEVICES / dealt, 3),
  }
  print(row)
  results.keep(HERE, row, key=['case'])


if __name__ == '__main__':
  main()
