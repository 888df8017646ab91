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
from diloco_jax.island.exchange import device_ops
from diloco_jax.training import sharding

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
  edge = device_ops.Boundary(part, 0.5, shardings)
  edge.warm_up(params)

  collectives = []
  for p, sliced in edge._sliced.items():
    leaves = device_ops._by_name(params)
    tensors = {name: leaves[name] for name in sliced.tensors}
    values = sliced.read(tensors)
    for text in (
      sliced.read.lower(tensors).compile().as_text(),
      sliced.write.lower(tensors, values).compile().as_text(),
    ):
      found = re.findall(r'all-gather|all-to-all|all-reduce|permute', text)
      collectives += [[p, x] for x in found]

  compiled = []
  jax.monitoring.register_event_duration_secs_listener(
    lambda name, *_, **__: 'backend_compile' in name and compiled.append(name)
  )
  captured = []
  for p in range(FRAGMENTS):
    local, params = edge.capture(params, p)
    captured.append(local)
    ones = {x: np.ones(s.shape, np.float32) for x, s in part.specs(p).items()}
    params = edge.adopt(params, p, 'rebase', edge.hold(p, ones))
  before = part.assemble(host, map(device_ops.on_host, captured))
  result = {
    'split': sorted({x.tensor for x in part.slices.values()}),
    'collectives': collectives,
    'compiled': len(compiled),
    'captured': jax.tree.all(jax.tree.map(np.array_equal, before, host)),
    'adopted': jax.tree.all(
      jax.tree.map(lambda x, y: np.array_equal(x, y + 1), params, host)
    ),
    'in_place': jax.tree.map(lambda x: x.sharding, params) == shardings,
  }
  print(json.dumps(result))


if __name__ == '__main__':
  main()
