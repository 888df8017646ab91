"""The step counter on compiled programs, whose costs are worked out by hand."""

import json
import pathlib
import subprocess

import jax
import jax.numpy as jnp
import pytest

from diloco_jax.planner import gpu_compiler
from experiments.benchmarks.step_cost import cost
from tests import companions

COMPANION = pathlib.Path(__file__).with_name('companion.py')
H100 = cost.CHIPS['h100']

X = jax.ShapeDtypeStruct((8, 16), jnp.float32)
W = jax.ShapeDtypeStruct((16, 16), jnp.float32)
COUNT = jax.ShapeDtypeStruct((), jnp.int32)
# The product of X and W reads both, and writes an array like X.
PRODUCT_FLOPS = 2 * 8 * 16 * 16
PRODUCT_BYTES = 4 * (8 * 16 + 16 * 16 + 8 * 16)

# Each device has 1,024 bytes. Among n devices, it passes on n - 1 such shards
# in an all-gather, and n - 1 of its n pieces in a reduce-scatter or all-to-all.
# An all-reduce is a reduce-scatter and an all-gather of the pieces.
SENT = {
  'all-gather': {'rows': 1024, 'columns': 3 * 1024, 'all': 7 * 1024},
  'all-reduce': {'rows': 2 * 512, 'columns': 6 * 256, 'all': 14 * 128},
  'reduce-scatter': {'rows': 512, 'columns': 3 * 256, 'all': 7 * 128},
  'all-to-all': {'rows': 512, 'columns': 3 * 256, 'all': 7 * 128},
}


def analyze(function, *arguments):
  compiled = jax.jit(function).lower(*arguments).compile()
  return cost.analyze(compiled.as_text(), H100)


def compile_apart(programs):
  done = subprocess.run(
    companions.command(COMPANION, programs),
    capture_output=True,
    text=True,
    check=False,
  )
  assert done.returncode == 0, done.stderr
  return json.loads(done.stdout.splitlines()[-1])


def repeat(function, x, times):
  return jax.lax.scan(lambda x, _: (function(x), None), x, length=times)[0]


def test_a_matrix_product():
  costs = analyze(jnp.matmul, X, jax.ShapeDtypeStruct((16, 32), jnp.float32))
  assert costs['flops'] == {'f32': 2 * 8 * 16 * 32}
  assert costs['memory'] == {'matmuls': 4 * (8 * 16 + 16 * 32 + 8 * 32)}
  assert costs['count'] == {'kernels': 1}
  assert 'sent' not in costs


def test_a_batched_product():
  costs = analyze(
    jnp.matmul,
    jax.ShapeDtypeStruct((3, 8, 16), jnp.float32),
    jax.ShapeDtypeStruct((3, 16, 32), jnp.float32),
  )
  assert costs['flops'] == {'f32': 3 * 2 * 8 * 16 * 32}
  assert costs['memory'] == {'matmuls': 3 * 4 * (8 * 16 + 16 * 32 + 8 * 32)}


def test_a_scan():
  costs = analyze(lambda x, w: repeat(lambda y: y @ w, x, 5), X, W)
  assert costs['flops'] == {'f32': 5 * PRODUCT_FLOPS}
  assert costs['memory']['matmuls'] == 5 * PRODUCT_BYTES
  assert 'host waits' not in costs['count']


def test_nested_scans():
  def program(x, w):
    return repeat(lambda y: repeat(lambda z: z @ w, y @ w, 5), x, 3)

  costs = analyze(program, X, W)
  assert costs['flops'] == {'f32': 3 * (1 + 5) * PRODUCT_FLOPS}
  assert costs['memory']['matmuls'] == 3 * (1 + 5) * PRODUCT_BYTES


def test_a_cond_is_listed_apart_with_its_slower_branch():
  def program(n, x, w):
    return jax.lax.cond(n > 0, lambda y: y @ w @ w, lambda y: y @ w, x) @ w

  costs = analyze(program, COUNT, X, W)
  assert costs['flops'] == {'f32': PRODUCT_FLOPS}
  assert costs['if due: flops'] == {'f32': 2 * PRODUCT_FLOPS}
  assert costs['if due: memory']['matmuls'] == 2 * PRODUCT_BYTES
  assert costs['count']['host waits'] == 1


def test_a_while_is_listed_apart_with_one_iteration():
  def program(n, x, w):
    return jax.lax.fori_loop(0, n, lambda _, y: y @ w, x)

  costs = analyze(program, COUNT, X, W)
  assert 'flops' not in costs
  assert costs['if due: flops'] == {'f32': PRODUCT_FLOPS}
  assert costs['if due: memory']['matmuls'] == PRODUCT_BYTES
  assert costs['count']['host waits'] == 1


def test_a_while_in_a_scan_waits_in_each_iteration():
  def program(n, x, w):
    def loop(y):
      return jax.lax.fori_loop(0, n, lambda _, z: z @ w, y)

    return repeat(loop, x, 3)

  costs = analyze(program, COUNT, X, W)
  assert costs['if due: flops'] == {'f32': 3 * PRODUCT_FLOPS}
  assert costs['count']['host waits'] == 3


def check_collectives(texts, groups):
  for kind, sent in SENT.items():
    for group in groups:
      costs = cost.analyze(texts[f'{kind} {group}'], H100)
      assert costs['sent'] == {f'{kind} f32': sent[group]}, group
      assert costs['count']['collectives'] == 1
  # The partitioner gathers the shards of four columns.
  costs = cost.analyze(texts['resharding'], H100)
  assert costs['sent'] == {'all-gather f32': 3 * 1024}


@pytest.mark.integration
def test_collectives_on_a_mesh_and_on_its_axes():
  check_collectives(compile_apart('collectives'), ['rows', 'columns', 'all'])


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
def test_kernels_and_collectives_of_the_gpu_compiler():
  texts = compile_apart('gpu')
  costs = {name: cost.analyze(text, H100) for name, text in texts.items()}

  flops = 2 * 256 * 512 * 1024
  elements = 256 * 512 + 512 * 1024 + 256 * 1024
  assert '__cublas' in texts['product']
  assert costs['product']['flops'] == {'bf16': flops}
  assert costs['product']['memory'] == {'matmuls': 2 * elements}
  assert '__cublas' in texts['batched product']
  assert costs['batched product']['flops'] == {'f32': 4 * flops}
  assert costs['batched product']['memory'] == {'matmuls': 4 * 4 * elements}

  # There are 2 sequences of 512 tokens, with 8 query heads and 2 key heads of
  # size 64. The forward kernel has 2 products, and the backward kernel has 5.
  product = 2 * 8 * (2 * 512 * 512 * 64)
  assert costs['full forward']['flops'] == {'attention': 2 * product}
  assert costs['full gradient']['flops'] == {'attention': 7 * product}
  assert costs['causal forward']['flops'] == {'attention': 2 * product / 2}
  assert costs['causal gradient']['flops'] == {'attention': 7 * product / 2}
  # The queries, keys, values and results move, but the scores do not.
  elements = 2 * 512 * (8 + 2 + 2 + 8) * 64
  assert costs['causal forward']['memory'] == {'matmuls': 2 * elements}

  check_collectives(texts, ['columns'])
