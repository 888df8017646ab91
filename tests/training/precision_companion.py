"""Runs an FP8 step on four CPU devices, or compiles one for H100s; prints JSON.

precision_companion.py sharded
precision_companion.py one|eight|one_program DEPTH
"""

import json
import os
import sys

os.environ['XLA_FLAGS'] = (
  os.environ.get('XLA_FLAGS', '') + ' --xla_force_host_platform_device_count=4'
)

import jax
import numpy as np
import optax

from diloco_jax import config as config_lib
from diloco_jax.runs import assembly
from experiments.benchmarks.step_cost import hlo
from experiments.benchmarks.step_cost import programs

CASES = {
  'one': {'mesh.topology': 'h100:1', 'data.batch': 16},
  'eight': {},
  'one_program': {
    'launch.runtime': 'one_program',
    'mesh.topology': 'h100:32',
    'mesh.fsdp': 8,
  },
}


def gradient(settings, devices):
  config = config_lib.default_config()
  config.update_from_flattened_dict(
    {'model.width': 32, 'model.depth': 2, 'data.batch': 4} | settings
  )
  run = config_lib.resolve(config)
  trainer = assembly.make_trainer(run, assembly.make_task(run), devices)
  batch = {'tokens': np.random.default_rng(0).integers(0, 256, (4, 17))}

  def loss(params, batch):
    return trainer.model.loss(params, {}, batch, jax.random.key(0))[0]

  found = jax.jit(jax.grad(loss))(trainer.init(), trainer.place(batch))
  return jax.device_get(found)


def sharded():
  fp8, one = {'inner.fp8': True}, jax.devices()[:1]
  alone = gradient(fp8, one)
  others = {
    'sharded': gradient(
      fp8 | {'mesh.fsdp': 2, 'mesh.tensor': 2}, jax.devices()
    ),
    'without_fp8': gradient({}, one),
  }
  return {
    name: float(optax.tree.norm(optax.tree.sub(x, alone)))
    for name, x in others.items()
  }


def compiled(case, depth):
  # Without a GPU, JAX cannot load a cached program, and warns about it.
  jax.config.update('jax_enable_compilation_cache', False)
  found = []
  for fp8 in False, True:
    settings = CASES[case] | {'model.depth': int(depth), 'inner.fp8': fp8}
    text = programs.compile_config('pretrain_1b_gpu', settings)
    calls = text.count('custom_call_target="__cublas$lt$matmul$f8"')
    found.append({'fp8_calls': calls, 'gib': hlo.facts(text)['gib']})
  return found


if __name__ == '__main__':
  words = sys.argv[1:]
  print(json.dumps(sharded() if words == ['sharded'] else compiled(*words)))
