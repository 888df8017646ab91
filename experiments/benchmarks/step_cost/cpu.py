"""Times the gradient of the built-in language model on a CPU.

  python experiments/benchmarks/step_cost/cpu.py

To compare two versions, run it with each of them on PYTHONPATH. Equal digests mean
that their gradients are equal to the last bit.
"""

import time
import timeit
import zlib

import jax

from diloco_jax import config as config_lib
from diloco_jax.runs import assembly

SIZES = {
  'bytes, width 64': {'model.width': 64},
  '8,192 tokens, width 128': {'model.width': 128, 'model.vocab': 8192},
}


def measure(settings: dict[str, int]) -> str:
  config = config_lib.default_config()
  config.update_from_flattened_dict(
    {'data.batch': 8, 'data.sequence': 64} | settings
  )
  task, key = assembly.make_task(config_lib.resolve(config)), jax.random.key(0)
  (params, state), batch = jax.jit(task.init)(key), assembly.first_batch(task)
  grad = jax.jit(jax.grad(lambda x, y: task.loss(x, state, y, key, True)[0]))
  leaves = jax.tree.leaves(grad(params, batch))
  digest = zlib.crc32(b''.join(x.tobytes() for x in leaves))
  times = timeit.repeat(
    lambda: jax.block_until_ready(grad(params, batch)),
    timer=time.process_time,
    repeat=20,
    number=3,
  )
  return f'{min(times) / 3 * 1e3:.1f} ms of CPU time, digest {digest}'


if __name__ == '__main__':
  for name, size in SIZES.items():
    print(f'{name}: {measure(size)}')
