"""Times the syncer's work on one layer of `lm_1b`, on one core and on all.

  python experiments/benchmarks/isotropic.py > experiments/benchmarks/results/isotropic.jsonl

Four islands contribute in int4. All times but `merge_cpu_s` include decoding and the
broadcast.
"""

import json
import os
import subprocess
import sys
import time

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import agreement
from diloco_jax.algorithm import isotropic
from diloco_jax.syncer.store import Store
from diloco_jax.transport.base import Payload

SHAPES = {
  **dict.fromkeys(('query', 'key', 'value', 'output'), (2048, 2048)),
  'gate': (2048, 5632),
  'up': (2048, 5632),
  'down': (5632, 2048),
}
ISLANDS = 4


def measure(rule: str) -> dict[str, float]:
  rng = np.random.default_rng(0)
  params = {k: rng.standard_normal(x, 'f') for k, x in SHAPES.items()}
  partition = A.partition(params, 1, tensors='auto')
  store = Store(
    partition,
    A.outer_optimizer(1.0, 0.7),
    rule=rule,
    islands=ISLANDS,
    upload='int4',
    download='int4',
  )
  store.seed([params])
  store.broadcast(0)
  payload = Payload('int4', A.to_buffers(A.encode(params, 'int4')))
  rows = []
  for _ in range(3 if rule == 'isotropic' else 12):
    cpu_s, wall_s = time.process_time(), time.monotonic()
    deltas = [store.unpack(0, payload, 'int4') for _ in range(ISLANDS)]
    norms = [agreement.norm(x) for x in deltas]
    began = time.process_time()
    store.merge(0, deltas, [1.0] * ISLANDS)
    jax.block_until_ready(store._theta)
    merge_s = time.process_time() - began
    jax.block_until_ready(store.broadcast(0, (1, 1)).step.buffers)
    store.statistics.put(0, agreement.measure(deltas, norms))
    rows.append(
      (time.monotonic() - wall_s, time.process_time() - cpu_s, merge_s)
    )
  names = 'wall_s', 'cpu_s', 'merge_cpu_s'
  row = {k: round(x, 3) for k, x in zip(names, min(rows), strict=True)}
  if rule == 'isotropic':
    row['planned_flops'] = sum(
      isotropic.cost(SHAPES[k], x) for k, x in partition.tensors.items()
    )
  return row


def main() -> None:
  cores = sorted(os.sched_getaffinity(0))
  for rule, used in (
    ('isotropic', cores[:1]),
    ('isotropic', cores),
    ('rda', cores[:1]),
    ('rda', cores),
  ):
    listed = ','.join(map(str, used))
    found = subprocess.check_output(
      ['taskset', '-c', listed, sys.executable, __file__, rule]
    )
    row = {'merge': rule, 'cores': len(used)}
    print(json.dumps(row | json.loads(found)), flush=True)


if __name__ == '__main__':
  print(json.dumps(measure(*sys.argv[1:]))) if sys.argv[1:] else main()
