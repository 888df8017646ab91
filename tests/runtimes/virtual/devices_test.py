"""A virtual run fills its devices evenly, and takes the room that `plan` says."""

import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.planner import estimate
from diloco_jax.runs.memory import virtual_memory
from diloco_jax.runtimes.virtual import contents
from tests import releases
from tests.runtimes.virtual import trial

pytestmark = pytest.mark.integration

LAYERS, SIZE = 4, 1 << 16
# Only the islands 0, 4 and 8 stay, and their indices all mean the first of four devices.
TRACE = '\n'.join(
  [
    'seconds,event,machine',
    *(f'0,add,{k}' for k in range(9)),
    *(f'6,remove,{k}' for k in range(9) if k % 4),
    *(f'{20 + k},add,new{k}' for k in range(5)),
  ]
)


def on_four_devices(call):
  code = f'import json, {__name__} as x; print(json.dumps(x.{call}))'
  flags = f'{os.environ.get("XLA_FLAGS", "")} --xla_force_host_platform_device_count=4'
  output = subprocess.check_output(
    [sys.executable, '-c', code],
    cwd=releases.ROOT,
    env=os.environ | {'XLA_FLAGS': flags},
  )
  return json.loads(output)


def placed(folder, interrupt_at):
  """Returns the results on `TRACE`, and the islands on each device at each arrival."""
  island, live, loads = contents.Contents.island, {}, []

  def note(self, index, saved):
    live[index] = island(self, index, saved), self.step_of(index).model.mesh
    own = [x.device_ids.item() for y, x in live.values() if not y.is_released]
    loads.append(np.bincount(own, minlength=4).tolist())
    return live[index][0]

  with (
    tempfile.TemporaryDirectory() as workdir,
    mock.patch.object(contents.Contents, 'island', note),
  ):
    settings = {'mesh.data': 1, 'launch.bandwidth_mbps': 0.002, 'steps': 80}
    config = trial.config(folder, trace=TRACE, **settings)
    if interrupt_at:
      task = trial.Task(
        config,
        lambda _: (
          task.read[-1] == (0, interrupt_at)
          and signal.raise_signal(signal.SIGTERM)
        ),
      )
      with pytest.raises(KeyboardInterrupt):
        diloco_jax.run(task, config, 'virtual', workdir)
      live.clear()
    result = trial.run(config, workdir)
  tape = [x for x in result.tape if x['kind'] != 'machine']
  return loads, tape, [x.tolist() for x in jax.tree.leaves(result.params)]


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize('interrupt_at', [0, 12])
def test_an_island_gets_the_emptiest_device_and_the_same_result(
  interrupt_at, tmp_path
):
  arguments = str(tmp_path), interrupt_at
  loads, *results = on_four_devices(f'placed{arguments}')
  assert loads[-1] == [2, 2, 2, 2]
  if interrupt_at:  # The three islands that the resume restores.
    assert loads[11] == [1, 1, 1, 0]
  assert results == json.loads(json.dumps(placed(*arguments)[1:]))


class Task:
  """Notes the most bytes on the first device, and stops at the batch `last`."""

  def __init__(self, config, last=0):
    del config
    self.peak, self._left = 0, last

  def init(self, key):
    del key
    return {f'w{k}': jnp.zeros(SIZE) for k in range(LAYERS)}, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    return jnp.mean((batch['x'] * sum(params.values()) - 1) ** 2), (state, {})

  def batches(self, split, lease):
    for _ in range(1000 if split == 'train' else 1):
      first = {jax.devices()[0]}
      held = {
        x.unsafe_buffer_pointer(): x.nbytes
        for x in jax.live_arrays()
        if x.devices() == first
      }
      self.peak = max(self.peak, sum(held.values()))
      self._left -= 1
      if not self._left:
        signal.raise_signal(signal.SIGTERM)
      yield {'x': np.ones(1, np.float32)}


def sizes(settings):
  """Returns the measured and the planned bytes, if a download takes four steps."""
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(
    {
      'task': f'{__name__}:Task',
      'islands': 16,
      'steps': 200,
      'data.batch': 1,
      'mesh.data': 1,
      'launch.runtime': 'virtual',
      'launch.bandwidth_mbps': 32 * LAYERS * SIZE / 4e6,
      'metrics.tensorboard': False,
    }
    | settings
  )
  machine = estimate.compiled_plan(diloco_jax.config.resolve(config))[0].virtual
  # A merge and what it gathers exist only between two samples.
  brief = dict.fromkeys([virtual_memory.MERGE, 'gathered contributions'], 0)
  task = Task(config, last=16 * 30)
  with tempfile.TemporaryDirectory() as folder:
    with pytest.raises(KeyboardInterrupt):
      diloco_jax.run(task, config, 'virtual', folder)
    paths = pathlib.Path(folder, 'checkpoints').rglob('*')
    files = [x.stat().st_size for x in paths if x.is_file()]
  return {
    'device': [task.peak, sum((machine.first_device | brief).values())],
    'checkpoint': [sum(files), machine.checkpoint_bytes],
    'files': len(files),
  }


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize(
  'settings',
  [
    {'method': 'fedbuff', 'sync.period': 6},
    {'sync.period': 12, 'sync.fragments': 4},
  ],
)
def test_plan_predicts_the_first_device_and_the_checkpoint(settings):
  found = on_four_devices(f'sizes({settings})')
  assert found.pop('files') <= 8
  for name, (measured, planned) in found.items():
    assert planned == pytest.approx(measured, rel=0.15), name
