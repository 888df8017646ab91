"""Runs or compiles experiments/one_program.py on several devices."""

import functools
import math
import pathlib
import re
import sys
import types

import optax

from diloco_jax import algorithm

sys.path.insert(0, str(pathlib.Path(__file__).parents[2]))

from absl import app
import jax
import numpy as np

from diloco_jax import config as config_lib
from diloco_jax.runs import assembly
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


def _computations(text):
  return dict(
    re.findall(r'^(?:ENTRY )?%(\S+) [^\n]*\{\n(.*?)^\}', text, re.M | re.S)
  )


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
    elif y := re.search(r'device_ids=\(([\d,]+)\)', x[2]):
      ids = np.array(numbers(y[1]))
    else:
      assert not x[2].strip(), line
    axes = [list(sizes).index(k.strip(" '")) for k in x[3].split(',')]
    ids = np.moveaxis(ids.reshape(list(sizes.values())), axes, range(len(axes)))
    return ids.reshape(math.prod(ids.shape[: len(axes)]), -1).T
  return [
    numbers(x)
    for x in re.search(r'(?:groups|pairs)=\{\{(.*?)\}\}', line)[1].split('},')
  ]


def sends_only_the_due_fragment():
  """Checks what crosses the island axis, in each branch and outside of them."""
  from diloco_jax.planner import gpu_compiler

  devices = gpu_compiler.devices('h100:8')
  with gpu_compiler.as_if_on('h100:8'):
    step, sizes = traced(devices)
    text = step.lower().compile({'xla_gpu_autotune_level': 0}).as_text()
  bodies = _computations(text)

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
      for called in re.findall(r'(?:calls|to_apply)=%([\w.-]+)', line):
        found += crossing(called)
    return found

  always = crossing(re.search(r'^ENTRY %(\S+)', text, re.M)[1])
  branches = re.findall(r'body=%([\w.-]+)', text)
  # An island's counters are scalars too.
  merges = [sum(x) for x in map(crossing, branches) if max(x, default=0) > 8]
  print(f'every step: {always}; merges: {merges}; fragments: {sizes}')
  assert max(always) <= 8
  assert len(merges) == len(sizes)
  assert all(min(sizes) / 2 <= x <= max(sizes) / 2 + 128 for x in merges)


def _compiled_update(params, inner, **settings):
  from diloco_jax.planner import gpu_compiler

  (device,) = gpu_compiler.devices('h100:1')
  tx = algorithm.diloco(inner, optax.sgd(0.7, 0.9), 8, **settings)

  def step(grads, state, params):
    updates, state = tx.update(grads, state, params)
    return state, optax.apply_updates(params, updates)

  wide = jax.tree.map(lambda x: x.update(dtype='float32'), params)
  arguments = jax.tree.map(
    lambda x: x.update(
      sharding=jax.sharding.make_single_device_sharding(device)
    ),
    (params, jax.eval_shape(tx.init, wide), params),
  )
  return jax.jit(step, donate_argnums=(1, 2)).lower(*arguments).compile()


def copies_the_model_at_most_once():
  """Counts the copies outside of merges and adoptions, which are loops."""
  params = {
    k: jax.ShapeDtypeStruct((4, 512, 512), 'float32') for k in 'abcdefgh'
  }
  size = sum(x.size for x in params.values())
  for settings in {}, {'fragments': 4, 'overlap': 2, 'adopt': 'rebase'}:
    compiled = _compiled_update(params, optax.adamw(0.1), **settings)
    text = compiled.as_text()
    bodies = _computations(text)
    entry = bodies[re.search(r'^ENTRY %(\S+)', text, re.M)[1]]
    entry += ''.join(bodies[x] for x in re.findall(r'calls=%([\w.-]+)', entry))
    shapes = re.findall(r'= \w+\[([\d,]+)\]\S* copy\(', entry)
    copied = sum(math.prod(map(int, x.split(','))) for x in shapes) / size
    temporary = compiled.memory_analysis().temp_size_in_bytes / 4 / size
    print(f'{settings}: {copied:.2f} copies, {temporary:.2f} temporary models')
    assert 'conditional(' not in text
    assert copied <= 1.001


def keeps_the_rounding():
  def casting(dtype):
    codec = types.SimpleNamespace(
      encode=lambda x: (x.astype(dtype),),
      decode=lambda arrays, shape: arrays[0].astype('float32'),
    )
    return algorithm.custom_codec(f'as {dtype}', codec)

  for dtype, upload, cast in (
    ('bfloat16', 'f32', 'bf16[64]'),
    ('float32', 'bf16', 'bf16[2,64]'),
    ('float32', casting('float16'), 'f16[2,64]'),
    ('float32', casting('float8_e4m3fn'), 'f8e4m3fn[2,64]'),
  ):
    params = jax.ShapeDtypeStruct((2, 64), dtype)
    text = _compiled_update(params, optax.sgd(1.0), upload=upload).as_text()
    assert re.search(rf'= {re.escape(cast)}\S* convert\(', text), cast


GPU_CHECKS = {
  x.__name__: x
  for x in (
    sends_only_the_due_fragment,
    copies_the_model_at_most_once,
    keeps_the_rounding,
  )
}

if __name__ == '__main__':
  if sys.argv[1] in GPU_CHECKS:
    GPU_CHECKS[sys.argv[1]]()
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
