"""The GPU memory of `lm_1b`, and the host's work for one fragment.

  python experiments/benchmarks/accelerators.py            # all cases
  python experiments/benchmarks/accelerators.py fragments  # one of them

The GPU cases need the extra `cuda`, and no GPU. `fragments` needs Linux.
The host's times are medians of seven rounds, with CPU devices in place of GPUs.
"""

import argparse
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import time

HERE = pathlib.Path(__file__).resolve().parent
RESULTS = HERE / 'results' / 'accelerators.jsonl'
GIB = 2**30
LONG = {'data.sequence': 32_768, 'data.end_token': 0}
COMPILED = {
  'one_h100': ('h100:1', {'data.batch': 8}),
  'evaluation': ('h100:1', {**LONG, 'data.batch': 4}),
  'eight_h100s': (
    'h100:8',
    {**LONG, 'data.batch': 32, 'data.mask_documents': True},
  ),
}
ROUNDS = 7
# The tensors of a fragment of lm_1b, 44 M parameters, and the axis that is split.
TENSORS = {
  'down': ((5632, 2048), 1),
  'gate': ((2048, 5632), 0),
  **{f'attention{k}': ((2048, 2048), k % 2) for k in range(5)},
}


def compiled_case(name):
  """Returns the GPU compiler's figures for one case."""
  from diloco_jax import config as config_lib
  from diloco_jax.config.builtin import lm_1b_gpu
  from diloco_jax.planner import estimate
  from diloco_jax.planner import gpu_compiler
  from diloco_jax.runs.memory import device_memory
  from diloco_jax.storage import named
  from diloco_jax.training import tpu_compiler

  topology, settings = COMPILED[name]
  config = lm_1b_gpu.get_config()
  config.update_from_flattened_dict(settings | {'mesh.topology': topology})
  run = config_lib.resolve(config)
  with gpu_compiler.as_if_on(topology):
    island = estimate.make_island(run, gpu_compiler.devices(topology))
    if name == 'evaluation':
      found = device_memory.evaluation(
        run, island.task, island.trainer, island.batch
      )
      return {'evaluation_gib': found.temporary_bytes / GIB}
    program = island.step.lower().compile()
  step, text = tpu_compiler.describe(program), program.as_text()
  copy = named.compile_copy(island.trainer.carry).memory_analysis()
  on_device = copy.output_size_in_bytes + copy.temp_size_in_bytes
  loops = len(re.findall(r' while\(', text)) - text.count('known_trip_count')
  reduced = re.findall(r'= ([^=]*) all-reduce(?:-start)?\(', text)
  return {
    'attention': island.attention.kernel,
    'step_gib': step.temporary_bytes / GIB,
    'checkpoint_ratio': (step.bytes + on_device) / step.bytes,
    'checkpoint_on_host_gib': copy.host_output_size_in_bytes / GIB,
    'host_waits': loops + len(re.findall(r' conditional\(', text)),
    'largest_all_reduce_mib': max(map(_bytes, reduced), default=0) / 2**20,
  }


def _bytes(shapes):
  """Returns the size of the arrays in HLO text such as `f32[8,128]{1,0}`."""
  total = 0
  for bits, sizes in re.findall(r'[a-z]+([0-9]+)\[([0-9,]*)\]', shapes):
    count = 1
    for size in filter(None, sizes.split(',')):
      count *= int(size)
    total += count * int(bits) // 8
  return total


def host_seconds(devices, codec):
  """Returns the median CPU seconds of the host for one round of a fragment.

  CPU devices stand in for accelerators. The time of capturing and adopting is
  theirs, and the time of all threads for encoding and staging is the host's.
  """
  flags = f'--xla_force_host_platform_device_count={devices}'
  os.environ |= {'JAX_PLATFORMS': 'cpu', 'XLA_FLAGS': flags}
  import jax
  import numpy as np

  from diloco_jax import algorithm as A
  from diloco_jax import config as config_lib
  from diloco_jax.protocol import messages as m
  from diloco_jax.runs.method import layout
  from diloco_jax.transport.base import Payload

  config = config_lib.default_config()
  config.sync.update(fragments=1, upload=codec, download=codec)
  mesh, rng = (
    jax.sharding.Mesh(jax.devices(), ('fsdp',)),
    np.random.default_rng(0),
  )
  theta = {
    k: rng.standard_normal(x, np.float32) for k, (x, _) in TENSORS.items()
  }
  where = {
    k: jax.NamedSharding(mesh, jax.P(*[None] * axis, 'fsdp'))
    for k, (_, axis) in TENSORS.items()
  }
  planned = layout.layout(config_lib.resolve(config), theta)
  fragments = layout.make_fragments(
    planned, layout.make_boundary(planned, where)
  )
  fragments.take_up([theta])
  fragments.is_training = True
  params = jax.tree.map(lambda x: x * 1.01, jax.device_put(theta, where))
  step = jax.device_get(A.encode({k: x / 100 for k, x in theta.items()}, codec))
  payload, seconds = Payload(codec, A.to_buffers(step)), []
  for k in range(1, ROUNDS + 3):
    capture, version = m.CaptureId(1, k), m.Version(1, k)
    theta = A.stepped(theta, step) if A.quantizes(codec) else A.decode(step)
    digest = A.tree_digest(theta)
    fragments.capture(params, 0, capture)
    jax.block_until_ready(
      [x.arrays for x in fragments.captures[capture].held.values()]
    )
    began = time.process_time()
    fragments.delta(capture)
    assert fragments.stage(0, version, digest, 'rebase', capture, payload)
    seconds.append(time.process_time() - began)
    params = jax.block_until_ready(fragments.adopt(params, 0, version))
    fragments.forget(capture)
  return statistics.median(seconds[2:])


def _child(*words):
  environment = {**os.environ, 'PYTHONPATH': str(HERE.parents[1])}
  command = [sys.executable, __file__, '--host', *map(str, words)]
  return float(subprocess.check_output(command, env=environment))


def fragments_case():
  """Returns the host's CPU seconds per fragment."""
  return {
    'sharded_int4_s': _child(8, 'int4'),
    'one_device_int4_s': _child(1, 'int4'),
    'sharded_f32_s': _child(8, 'f32'),
  }


def main():
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument(
    'cases', nargs='*', help=', '.join([*COMPILED, 'fragments'])
  )
  parser.add_argument('--no_record', action='store_true', help='only print')
  parser.add_argument('--host', nargs=2, help=argparse.SUPPRESS)
  args = parser.parse_args()
  if args.host:
    print(host_seconds(int(args.host[0]), args.host[1]))
    return
  for name in args.cases or [*COMPILED, 'fragments']:
    found = fragments_case() if name == 'fragments' else compiled_case(name)
    rounded = {
      k: round(x, 3) if isinstance(x, float) else x for k, x in found.items()
    }
    line = json.dumps({'case': name, **rounded})
    print(line, flush=True)
    if not args.no_record:
      rows = RESULTS.read_text().splitlines() if RESULTS.exists() else []
      kept = [x for x in rows if json.loads(x)['case'] != name]
      RESULTS.write_text('\n'.join([*kept, line]) + '\n')


if __name__ == '__main__':
  main()
