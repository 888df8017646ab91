"""FLOP counts of sharded programs and of kernels, against counts by hand."""

import functools
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
from jax._src.cudnn import fused_attention_stablehlo as cudnn
from jax.experimental import pallas as pl
import jax.numpy as jnp
from jax.sharding import AbstractMesh
from jax.sharding import AxisType
from jax.sharding import PartitionSpec

from diloco_jax.training import flops


def count(f, *shapes, dtype=jnp.float32, **kwargs):
  arrays = (jax.ShapeDtypeStruct(x, dtype) for x in shapes)
  return flops.count(jax.make_jaxpr(f)(*arrays).jaxpr, **kwargs)


class FlopsTest(parameterized.TestCase):
  @parameterized.parameters((('a', 'b'),), (('b',),))
  def test_shard_map_counts_all_devices(self, axes):
    mesh = AbstractMesh((2, 4), ('a', 'b'), (AxisType.Auto,) * 2)
    rows = PartitionSpec(axes)
    f = jax.shard_map(
      jnp.dot,
      mesh=mesh,
      in_specs=(rows, PartitionSpec()),
      out_specs=rows,
      axis_names=set(axes),
    )
    self.assertEqual(count(f, (16, 3), (3, 5)), 2 * 16 * 3 * 5)

  @parameterized.parameters((None, 2 * 32 * 8 * 8), (7, 7))
  def test_a_pallas_kernel_counts_its_grid_or_estimate(self, given, wanted):
    def kernel(x, w, y):
      y[...] = x[...] @ w[...]

    block = pl.BlockSpec((8, 8), lambda i: (i, 0))
    f = pl.pallas_call(
      kernel,
      jax.ShapeDtypeStruct((32, 8), jnp.float32),
      grid=(4,),
      in_specs=[block, pl.BlockSpec((8, 8), lambda i: (0, 0))],
      out_specs=block,
      cost_estimate=given and pl.CostEstimate(given, 0, 0),
    )
    self.assertEqual(count(f, (32, 8), (8, 8)), wanted)

  def test_cudnn_attention_counts_as_plain_attention(self):
    # Without a GPU these checks fail; the rest of the trace is the real one.
    self.enter_context(
      mock.patch.object(cudnn, 'check_cudnn_version', return_value=91000)
    )
    self.enter_context(mock.patch.object(cudnn, 'check_is_flash_attention'))

    def total(implementation, q, k, v):
      return jax.nn.dot_product_attention(
        q, k, v, is_causal=True, implementation=implementation
      ).sum()

    shapes = (2, 128, 4, 64), (2, 256, 2, 64), (2, 256, 2, 64)
    for implementation in ('xla', 'cudnn'):
      f = jax.grad(functools.partial(total, implementation), (0, 1, 2))
      found = count(f, *shapes, dtype=jnp.bfloat16)
      self.assertEqual(found, 12 * 2 * 128 * 256 * 4 * 64, implementation)

  def test_a_ragged_product_counts_each_row_once(self):
    def total(x, w):
      return jax.lax.ragged_dot(x, w, jnp.array([2, 4, 4])).sum()

    found = count(jax.grad(total, (0, 1)), (10, 5), (3, 5, 7))
    self.assertEqual(found, 3 * 2 * 10 * 5 * 7)

  def test_rematerialization_can_be_left_out(self):
    def total(x, w):
      layer = jax.checkpoint(lambda x, _: (jnp.sin(x @ w), None))
      return jax.lax.scan(layer, x, length=5)[0].sum()

    f, product = jax.grad(total, (0, 1)), 5 * 2 * 2 * 3 * 3
    self.assertEqual(count(f, (2, 3), (3, 3)), 4 * product)
    self.assertEqual(
      count(f, (2, 3), (3, 3), rematerialized=False), 3 * product
    )


if __name__ == '__main__':
  absltest.main()
