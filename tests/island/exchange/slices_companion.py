"""Captures and adopts slices on four forced host devices; prints JSON."""

import json
import os
import re

os.environ['XLA_FLAGS'] = (
  os.environ.get('XLA_FLAGS', '') + ' --xla_force_host_platform_device_count=4'
)

import jax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import views
from diloco_jax.protocol import messages as m
from diloco_jax.training import sharding
from diloco_jax.transport.base import Payload
from tests.island.exchanges import Fragments

SHAPES = {'embed': (512, 16), 'layers': {'w': (6, 16, 64), 'scale': (6, 16)}}
SPECS = {
  'embed': PartitionSpec('tensor', 'fsdp'),
  'layers': {
    'w': PartitionSpec(None, 'fsdp', 'tensor'),
    'scale': PartitionSpec(),
  },
}
FRAGMENTS = 4


def main():
  mesh = sharding.make_mesh(sharding.MeshOptions(data=1, fsdp=2, tensor=2))
  shardings = jax.tree.map(lambda x: NamedSharding(mesh, x), SPECS)
  rng = np.random.default_rng(0)
  host = jax.tree.map(
    lambda shape: rng.standard_normal(shape, np.float32),
    SHAPES,
    is_leaf=lambda x: isinstance(x, tuple),
  )
  part = A.partition(host, FRAGMENTS, split=True)
  params = sharding.put(host, host, shardings)
  fragments = Fragments(part, shardings=shardings)
  fragments.take_up([part.take(host, p) for p in range(FRAGMENTS)])
  fragments.warm_up(params)

  collectives = []
  for p in range(FRAGMENTS):
    location = views.Location(part, p, shardings)
    view, local = location.view, location.take(params)
    starts = location.starts
    read = jax.jit(view.read)
    write = jax.jit(
      view.write, out_shardings=jax.tree.map(lambda x: x.sharding, local)
    )
    for text in (
      read.lower(local, starts).compile().as_text(),
      write.lower(local.split, starts, read(local, starts)).compile().as_text(),
    ):
      found = re.findall(r'all-gather|all-to-all|all-reduce|permute', text)
      collectives += [[p, x] for x in found]

  compiled = []
  jax.monitoring.register_event_duration_secs_listener(
    lambda name, *_, **__: 'backend_compile' in name and compiled.append(name)
  )
  captured = []
  for p in range(FRAGMENTS):
    fragments.capture(params, p, capture := m.CaptureId(1, p))
    captured += fragments.delta(capture)[0].buffers
    theta = {name: x + 1 for name, x in part.take(host, p).items()}
    payload = Payload('f32', A.to_buffers(A.encode(theta, 'f32')))
    version, digest = m.Version(1, 1), A.tree_digest(theta)
    assert fragments.stage(p, version, digest, 'rebase', None, payload)
    params = fragments.adopt(params, p, version)
  result = {
    'split': sorted({x.tensor for x in part.slices.values()}),
    'collectives': collectives,
    'compiled': len(compiled),
    'captured': not any(map(np.any, captured)),
    'adopted': jax.tree.all(
      jax.tree.map(lambda x, y: np.allclose(x, y + 1, atol=1e-6), params, host)
    ),
    'in_place': jax.tree.map(lambda x: x.sharding, params) == shardings,
  }
  print(json.dumps(result))


if __name__ == '__main__':
  main()
