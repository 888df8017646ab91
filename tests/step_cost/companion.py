"""Compiles programs that need their own process, and prints their HLO as JSON.

The argument is `collectives`, for eight CPU devices, or `gpu`.
"""

import functools
import json
import os
import sys

os.environ['XLA_FLAGS'] = (
  os.environ.get('XLA_FLAGS', '') + ' --xla_force_host_platform_device_count=8'
)

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.planner import gpu_compiler

AXES = ('rows', 'columns')
GROUPS = {'rows': 'rows', 'columns': 'columns', 'all': AXES}
COLLECTIVES = {
  'all-gather': jax.lax.all_gather,
  'all-reduce': jax.lax.psum,
  'reduce-scatter': functools.partial(jax.lax.psum_scatter, tiled=True),
  'all-to-all': functools.partial(
    jax.lax.all_to_all, split_axis=0, concat_axis=0, tiled=True
  ),
}


def compiled_text(function, *arguments, **options):
  return jax.jit(function).lower(*arguments).compile(options).as_text()


def collectives(devices, groups):
  """Compiles each collective on a 2 x 4 mesh, with f32[8,32] on each device."""
  mesh = jax.sharding.Mesh(np.reshape(devices, (2, 4)), AXES)
  spec = jax.P(AXES)
  sharding = jax.NamedSharding(mesh, spec)
  x = jax.ShapeDtypeStruct((64, 32), jnp.float32, sharding=sharding)
  texts = {}
  for kind, collective in COLLECTIVES.items():
    for group in groups:
      function = functools.partial(collective, axis_name=GROUPS[group])
      mapped = jax.shard_map(function, mesh=mesh, in_specs=spec, out_specs=spec)
      texts[f'{kind} {group}'] = compiled_text(mapped, x)
  by_rows = jax.NamedSharding(mesh, jax.P('rows'))
  texts['resharding'] = compiled_text(
    lambda x: jax.lax.with_sharding_constraint(x, by_rows), x
  )
  return texts


def gpu_kernels(device):
  def array(*shape, dtype=jnp.bfloat16):
    sharding = jax.sharding.make_single_device_sharding(device)
    return jax.ShapeDtypeStruct(shape, dtype, sharding=sharding)

  texts = {}
  texts['product'] = compiled_text(
    jnp.matmul,
    array(256, 512),
    array(512, 1024),
    xla_gpu_enable_triton_gemm=False,
  )
  texts['batched product'] = compiled_text(
    functools.partial(jnp.einsum, 'bkm,bkn->bmn'),
    array(4, 512, 256, dtype=jnp.float32),
    array(4, 512, 1024, dtype=jnp.float32),
    xla_gpu_enable_triton_gemm=False,
  )
  queries = array(2, 512, 8, 64)
  keys = array(2, 512, 2, 64)
  for mask in 'causal', 'full':
    attend = functools.partial(
      jax.nn.dot_product_attention,
      is_causal=mask == 'causal',
      implementation='cudnn',
    )
    texts[f'{mask} forward'] = compiled_text(attend, queries, keys, keys)
    texts[f'{mask} gradient'] = compiled_text(
      gradient_of_sum(attend), queries, keys, keys
    )
  return texts


def gradient_of_sum(function):
  return jax.grad(lambda *x: function(*x).sum(), argnums=(0, 1, 2))


def main():
  if sys.argv[1] == 'collectives':
    texts = collectives(jax.devices(), GROUPS)
  else:
    # Without a GPU, JAX cannot load a cached program, and warns about it.
    jax.config.update('jax_enable_compilation_cache', False)
    devices = gpu_compiler.devices('h100:8')
    with gpu_compiler.as_if_on('h100:8'):
      texts = gpu_kernels(devices[0]) | collectives(devices, ['columns'])
  print(json.dumps(texts))


if __name__ == '__main__':
  main()
