"""Muon on several CPU devices, which need a process of their own."""

import dataclasses
import os
import pathlib
import subprocess
import sys

import pytest

from tests import companions


@pytest.mark.slow
def test_state_is_sharded_and_survives_a_checkpoint_and_a_transfer(tmp_path):
  root = pathlib.Path(__file__).parents[2]
  subprocess.run(
    [sys.executable, __file__, tmp_path],
    env={**os.environ, 'JAX_PLATFORMS': 'cpu', 'PYTHONPATH': str(root)},
    check=True,
  )


@pytest.mark.slow
@pytest.mark.untimed
def test_every_mesh_gives_the_updates_and_the_state_of_optax():
  script = pathlib.Path(__file__).with_name('muon_meshes_companion.py')
  subprocess.run(companions.command(script), check=True)


def main(folder):
  import devices_companion as devices  # Forces four devices.
  import jax
  import numpy as np

  from diloco_jax.island import inner_state
  from diloco_jax.storage import named

  devices.INNER = dataclasses.replace(devices.INNER, optimizer='muon')
  batches = devices.batches()

  def train(trainer, params, batches):
    for batch in batches:
      params, loss = trainer.step(params, batch)
    return params, float(loss)

  split = devices.make_trainer(devices.EXPERT_MESH, jax.devices(), experts=4)
  params, _ = train(split, split.init(), batches[:3])
  state = named.leaves_by_name(split.extra['optimizer'])
  for name, x in named.leaves_by_name(params).items():
    moments = [y for k, y in state.items() if k.endswith(f'/{name}')]
    assert moments, name
    assert devices.layout(moments) == devices.layout([x]) * len(moments), name
  (up,) = (x for name, x in state.items() if name.endswith('experts/up'))
  assert up.addressable_shards[0].data.size == up.size // 4

  keeper = devices.make_keeper(folder)
  machine = devices.Checkpoint(3, 0, 3, (), (), (), (), island=0, incarnation=1)
  anchors = [jax.device_get({'embed': params['embed']})]
  keeper.save(machine, params, split.extra, anchors, lambda ok: None)
  keeper.close()
  sent = inner_state.to_payload(
    inner_state.InnerState(split.extra, None).copied()()
  )
  on_host = jax.tree.map(np.array, params)
  _, expected = train(split, params, batches[3:])

  one = devices.make_trainer(
    devices.MeshOptions(), jax.devices()[:1], experts=4
  )
  keeper = devices.make_keeper(folder)
  restored = keeper.restore(one.init(), one.extra, on_devices=True)
  keeper.close()
  newcomer = inner_state.InnerState(one.extra, None)
  one.state = one.state.with_extra(restored.extra)
  _, loss = train(one, restored.params, batches[3:])
  np.testing.assert_allclose(loss, expected, rtol=2e-4)

  assert newcomer.take(*sent)
  one.extra = newcomer.value
  assert train(one, one.put(on_host), batches[3:])[1] == pytest.approx(loss)


if __name__ == '__main__':
  main(pathlib.Path(sys.argv[1]))
