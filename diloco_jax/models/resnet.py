"""Residual networks of basic blocks, for images.

The standard network of He et al. (arXiv 1512.03385, table 1): a 7x7 stem with
stride 2, a 3x3 pool with stride 2, four stages. Shapes in names: B batch, H
rows, W columns, C channels.
"""

import math

from flax import nnx
import jax
import jax.numpy as jnp

from diloco_jax.models.options import BLOCKS as BLOCKS
from diloco_jax.models.options import ResNetOptions as ResNetOptions

# Of the running statistics, for each step.
DECAY = 0.9
# Rows and columns up to which a convolution is a matrix product.
SMALL_MAP = 4


def _taps(length: int, size: int, stride: int) -> range:
  """Along one axis, the taps of a kernel that meet more than padding."""
  edge, last = size // 2, (length - 1) // stride * stride
  return range(max(0, edge - last), min(size, edge + length))


def convolve(x_BxHxWxC: jax.Array, kernel: jax.Array, stride: int) -> jax.Array:
  """A convolution with a kernel [S, S, C, outputs], S odd, padded by S // 2.

  Small images leave the late stages maps of a few pixels, where most taps meet
  only padding and XLA's convolution for CPUs is at its slowest. There it is one
  matrix product, of patches with the taps that count.
  """
  size, _, _, outputs = kernel.shape
  _, height, width, _ = x_BxHxWxC.shape
  edges = [(size // 2, size // 2)] * 2
  if max(height, width) > SMALL_MAP:
    return jax.lax.conv_general_dilated(
      x_BxHxWxC, kernel, (stride, stride), edges,
      dimension_numbers=('NHWC', 'HWIO', 'NHWC'),
    )  # fmt: skip
  rows, columns = _taps(height, size, stride), _taps(width, size, stride)
  padded = jnp.pad(x_BxHxWxC, [(0, 0), *edges, (0, 0)])
  shifted = [
    padded[:, i : i + height : stride, j : j + width : stride]
    for i in rows
    for j in columns
  ]
  used = kernel[rows.start : rows.stop, columns.start : columns.stop]
  return jnp.concatenate(shifted, axis=-1) @ used.reshape(-1, outputs)


class Convolution(nnx.Module):
  """Without a bias; He's initialisation, by the fan-out."""

  def __init__(
    self, inputs: int, outputs: int, size: int, stride: int, rngs: nnx.Rngs
  ):
    shape = (size, size, inputs, outputs)
    # Drawn flat: for four dimensions the generator takes long to compile.
    drawn = jax.random.normal(rngs.params(), (math.prod(shape),), jnp.float32)
    deviation = math.sqrt(2 / (size * size * outputs))
    self.kernel = nnx.Param(deviation * drawn.reshape(shape))
    self.stride = stride

  def __call__(self, x_BxHxWxC: jax.Array) -> jax.Array:
    kernel = self.kernel[...].astype(x_BxHxWxC.dtype)
    return convolve(x_BxHxWxC, kernel, self.stride)


def _norm(
  channels: int, rngs: nnx.Rngs, *, is_last: bool = False
) -> nnx.BatchNorm:
  """`is_last`: of a block, which then begins as the identity."""
  scale = nnx.initializers.zeros if is_last else nnx.initializers.ones
  return nnx.BatchNorm(
    channels, momentum=DECAY, epsilon=1e-5, scale_init=scale, rngs=rngs
  )


class Block(nnx.Module):
  """relu(x + norm(conv(relu(norm(conv x))))), x projected where it must be."""

  def __init__(self, inputs: int, outputs: int, stride: int, rngs: nnx.Rngs):
    self.first = Convolution(inputs, outputs, 3, stride, rngs)
    self.first_norm = _norm(outputs, rngs)
    self.second = Convolution(outputs, outputs, 3, 1, rngs)
    self.second_norm = _norm(outputs, rngs, is_last=True)
    self.is_projected = inputs != outputs or stride != 1
    if self.is_projected:
      self.skip = Convolution(inputs, outputs, 1, stride, rngs)
      self.skip_norm = _norm(outputs, rngs)

  def __call__(self, x_BxHxWxC: jax.Array, train: bool) -> jax.Array:
    use = not train
    y = jax.nn.relu(self.first_norm(self.first(x_BxHxWxC), use))
    y = self.second_norm(self.second(y), use)
    if self.is_projected:
      x_BxHxWxC = self.skip_norm(self.skip(x_BxHxWxC), use)
    return jax.nn.relu(x_BxHxWxC + y)


class ResNet(nnx.Module):
  """Images to logits."""

  def __init__(self, options: ResNetOptions, rngs: nnx.Rngs):
    channels = options.width
    self.stem = Convolution(3, channels, 7, 2, rngs)
    self.stem_norm = _norm(channels, rngs)
    blocks = []
    for stage, count in enumerate(BLOCKS[options.depth]):
      outputs = options.width * 2**stage
      for k in range(count):
        stride = 2 if stage > 0 and k == 0 else 1
        blocks.append(Block(channels, outputs, stride, rngs))
        channels = outputs
    self.blocks = nnx.List(blocks)
    self.head = nnx.Linear(channels, options.classes, rngs=rngs)

  def __call__(self, images_BxHxWxC: jax.Array, train: bool) -> jax.Array:
    """Logits [B, classes] in f32.

    Args:
      images_BxHxWxC: three channels, in the dtype to compute in.
      train: normalise by the batch, and let the running statistics follow it.
    """
    x = jax.nn.relu(self.stem_norm(self.stem(images_BxHxWxC), not train))
    x = nnx.max_pool(x, (3, 3), strides=(2, 2), padding=((1, 1), (1, 1)))
    for block in self.blocks:
      x = block(x, train)
    features_BxC = jnp.mean(x, axis=(1, 2))
    return self.head(features_BxC).astype(jnp.float32)
