"""Runs or compiles experiments/one_program.py on several devices."""

import functools
import math
import pathlib
import re
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2]))

from absl import app
import jax
import numpy as np

from diloco_jax import config as config_lib
from diloco_jax.launch import assembly
from experiments import one_program


def get_config(preset='decoupled_diloco'):
  config = config_lib.default_config()
  config.update_from_flattened_dict({
    'preset': preset, 'islands': 4, 'steps': 14,
    'model.width': 16, 'model.depth': 1, 'model.heads': 2,
    'data.sequence': 16, 'data.batch': 2,
    'inner.warmup_steps': 2, 'inner.total_steps': 14,
    'sync.period': 4, 'sync.fragments': 1 if preset == 'diloco' else 2,
    'metrics.final_eval_tokens': 128,
  })  # fmt: skip
  return config


def traced(devices):
  """Returns the step of four islands, each with FSDP over a quarter of `devices`."""
  config = get_config()
  config.mesh.data, config.mesh.fsdp = 1, max(1, len(devices) // 4)
  run = config_lib.resolve(config)
  task, mesh = assembly.make_task(run), one_program.make_mesh(run, devices)
  init, step = one_program.make_programs(
    run, task, one_program.make_tx(run, task), mesh
  )

  def on(x, *axes):
    return jax.ShapeDtypeStruct(
      x.shape, x.dtype, sharding=jax.NamedSharding(mesh, jax.P(*axes))
    )

  shapes, key = assembly.param_shapes(task, 0), on(jax.random.key(0))
  batch = {'tokens': on(np.zeros((4, 2, 17), np.int32), 'island', 'fsdp')}
  with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
    carry = init.lower(jax.tree.map(on, shapes)).compile().out_info
    made = step.trace(
      carry, batch, key, present=on(np.ones(4, bool)), drain=on(np.bool_(False))
    )
  return made, assembly.layout(run, shapes).partition.sizes


def _groups(line):
  """Returns the groups of devices of a collective, in any of XLA's notations."""

  def numbers(text):
    return [int(x) for x in re.findall(r'\d+', text)]

  if x := re.search(r'groups=\[(.*?)\]<=\[(.*?)\](?:T\((.*?)\))?', line):
    ids = np.arange(8).reshape(numbers(x[2]))
    return (ids.transpose(numbers(x[3])) if x[3] else ids).reshape(
      numbers(x[1])
    )
  if x := re.search(r'groups=mesh\[(.*?)\](.*?)\{(.*?)\}', line):
    sizes = {k: int(n) for k, n in re.findall(r"'(\w+)'=(\d+)", x[1])}
    ids = np.arange(8)
    if y := re.search(r'\[(.*?)\]T\((.*?)\)', x[2]):
      ids = ids.reshape(numbers(y[1])).transpose(numbers(y[2]))
    else:
      assert not x[2].strip(), line
    axes = [list(sizes).index(k.strip(" '")) for k in x[3].split(',')]
    ids = np.moveaxis(ids.reshape(list(sizes.values())), axes, range(len(axes)))
    return ids.reshape(math.prod(ids.shape[: len(axes)]), -1).T
  return [
    numbers(x)
    for x in re.search(r'(?:groups|pairs)=\{\{(.*?)\}\}', line)[1].split('},')
  ]


def check_gpus():
  """Checks what crosses the island axis, in each branch and outside of them."""
  from diloco_jax.launch.planner import gpu_compiler

  devices = gpu_compiler.devices('h100:8')
  with gpu_compiler.as_if_on('h100:8'):
    step, sizes = traced(devices)
    text = step.lower().compile({'xla_gpu_autotune_level': 0}).as_text()
  bodies = dict(
    re.findall(r'^(?:ENTRY )?%(\S+) [^\n]*\{\n(.*?)^\}', text, re.M | re.S)
  )

  def crossing(name):
    found = []
    for line in bodies[name].splitlines():
      x = re.search(
        r'= (.*?) (all-reduce|all-gather|all-to-all|reduce-scatter|collective-\w+)(-start)?\(',
        line,
      )
      if x and any(len({k // 2 for k in ids}) > 1 for ids in _groups(line)):
        found += [
          math.prod(map(int, re.findall(r'\d+', y)))
          for y in re.findall(r'\[(.*?)\]', x[1])
        ]
      for called in re.findall(r'(?:calls|body|to_apply)=%([\w.-]+)', line):
        found += crossing(called)
    return found

  always = crossing(re.search(r'^ENTRY %(\S+)', text, re.M)[1])
  branches = re.findall(
    r'%([\w.-]+)',
    ' '.join(
      re.findall(
        r'branch_computations=\{.*?\}|(?:true|false)_computation=\S+', text
      )
    ),
  )
  # An island's counters are scalars too.
  merges = [sum(x) for x in map(crossing, branches) if max(x, default=0) > 8]
  print(f'every step: {always}; merges: {merges}; fragments: {sizes}')
  assert max(always) <= 8
  assert len(merges) == len(sizes)
  assert all(min(sizes) / 2 <= x <= max(sizes) / 2 + 128 for x in merges)


if __name__ == '__main__':
  if sys.argv[1] == 'gpus':
    check_gpus()
  else:
    address, rank = sys.argv[1:3]
    jax.config.update('jax_num_cpu_devices', 4)
    jax.distributed.initialize = functools.partial(
      jax.distributed.initialize,
      address,
      2,
      int(rank),
      coordinator_bind_address=address,
      cluster_detection_method='deactivate',
    )
    del sys.argv[1:3]
    one_program.define_flags()
    app.run(one_program.main)
