"""Dot-product attention by a fused library kernel, or by plain XLA.

Shapes in names are those of `models.transformer`.
"""

from collections.abc import Callable
import contextvars
import functools
import math
from typing import NamedTuple

import jax
from jax.ad_checkpoint import checkpoint_name
import jax.numpy as jnp
from jax.sharding import AbstractMesh
from jax.sharding import PartitionSpec
from jax.typing import DTypeLike

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.models import placement
from diloco_jax.models.options import AUTO
from diloco_jax.models.options import CUDNN
from diloco_jax.models.options import SPLASH
from diloco_jax.models.options import XLA
from diloco_jax.models.options import ModelOptions

# The checkpoint name of what the backward pass needs from a forward pass.
OUTPUT = 'attention_output'
# Tile sizes of the TPU kernel in positions. It takes the first that divides the
# length and does not exceed `model.splash_block`.
SPLASH_BLOCKS = (2048, 1024, 512, 256, 128)
SPLASH_HEAD_WIDTHS = (64, 128, 192, 256)
_OLD_TPUS = ('TPU v2', 'TPU v3')
# Outside training, plain attention scores this many queries at a time.
QUERY_BLOCK = 256

# The kernels that `auto` avoids in this process, and how each has failed.
rejected: dict[str, str] = {}
# The major compute capability to assume when compiling for an absent GPU.
assumed_generation = contextvars.ContextVar('assumed_generation', default=0)


class Choice(NamedTuple):
  """A kernel, and the reason for it."""

  kernel: str
  reason: str

  def __str__(self) -> str:
    return f'attention: {self.kernel} ({self.reason})'


class Context(NamedTuple):
  """How all layers attend in one pass over a batch."""

  kernel: str = XLA
  # Positions attend only to those with the same number.
  documents_BxL: jax.Array | None = None  # noqa: N815
  splash_block: int = 512
  train: bool = True
  rotates: jax.Array | bool = True  # Whether this layer uses RoPE.
  slides: jax.Array | bool = False  # Whether it has a sliding window.
  # Whether a layer with experts stacks the share of dropped choices on its loss.
  with_drops: bool = False


def choose(
  options: ModelOptions,
  length: int,
  dtype: DTypeLike,
  mesh: AbstractMesh,
  *,
  masks_documents: bool = False,
  train: bool = False,
) -> Choice:
  """Returns the kernel for sequences of this length on the devices of a mesh.

  A fused kernel that `options.attention` names is required only in training,
  because a model may be evaluated on other hardware than it is trained on.

  Raises:
    UserError: The required kernel cannot run.
  """
  if options.attention == XLA:
    return Choice(XLA, 'set by model.attention')
  is_required = train and options.attention != AUTO
  if mesh.abstract_device is not None:
    device = mesh.abstract_device.device_kind
  elif is_required and mesh.empty:
    device = jax.devices()[0].device_kind
  else:
    return Choice(XLA, 'no mesh says what the devices are')
  if device == 'cpu' and not is_required:
    return Choice(XLA, 'there is no fused kernel for CPUs')
  on_tpu = device.startswith('TPU')
  kernel = options.attention if is_required else SPLASH if on_tpu else CUDNN
  if kernel in rejected and not is_required:
    return Choice(XLA, f'{kernel} {rejected[kernel]}')
  if options.heads % mesh.shape.get('tensor', 1):
    obstacle = 'a number of heads that mesh.tensor divides'
  elif kernel == SPLASH:
    obstacle = _splash_needs(options, length, device)
  else:
    obstacle = _cudnn_needs(options, length, dtype, device, masks_documents)
  if obstacle and is_required:
    fix = 'model.attention=auto falls back on plain attention'
    got = f'{kernel}, on {device}'
    raise UserError([Problem('model.attention', got, obstacle, fix)])
  if obstacle:
    return Choice(XLA, f'{kernel} needs {obstacle}')
  if device == 'cpu':
    return Choice(kernel, 'interpreted on the CPU, which is slow')
  return Choice(kernel, f'fused kernel on {device}')


def _splash_needs(options: ModelOptions, length: int, device: str) -> str:
  """Returns a condition of the TPU kernel that is not met, or ''."""
  if device != 'cpu' and (device in _OLD_TPUS or not device.startswith('TPU')):
    return 'a TPU v4 or later'
  if length % SPLASH_BLOCKS[-1]:
    return f'a sequence length that {SPLASH_BLOCKS[-1]} divides, not {length}'
  if options.head_width not in SPLASH_HEAD_WIDTHS:
    widths = ', '.join(map(str, SPLASH_HEAD_WIDTHS))
    return f'a head size of one of {widths}, not {options.head_width}'
  return ''


def _cudnn_needs(
  options: ModelOptions,
  length: int,
  dtype: DTypeLike,
  device: str,
  masks_documents: bool,
) -> str:
  """Returns a condition of the cuDNN kernel that is not met, or ''."""
  if device == 'cpu' or device.startswith('TPU') or _cuda_generation() < 8:
    return 'an NVIDIA GPU with compute capability 8.0 or later'
  if jnp.dtype(dtype) not in (jnp.bfloat16, jnp.float16):
    return '16-bit activations, as with inner.bf16=True'
  q, k = (
    jax.ShapeDtypeStruct((1, length, heads, options.head_width), dtype)
    for heads in (options.heads, options.key_value_heads)
  )
  documents = jax.ShapeDtypeStruct((1, length), jnp.int32)

  def total(q: jax.Array, k: jax.Array, ids: jax.Array) -> jax.Array:
    return _cudnn(
      q,
      k,
      k,
      ids if masks_documents else None,
      causal=True,
      window=options.window,
    ).sum()

  # JAX knows the limits of this GPU and cuDNN, and checks them when it traces.
  try:
    jax.eval_shape(jax.grad(total), q, k, documents)
  except (RuntimeError, ValueError) as error:
    return f'a shape that it supports: {error}'
  return ''


def _cuda_generation() -> int:
  """Returns the major compute capability, or 0 for other vendors' GPUs."""
  if assumed := assumed_generation.get():
    return assumed
  capability = getattr(jax.local_devices()[0], 'compute_capability', '')
  major = capability.partition('.')[0]
  return int(major) if major.isdecimal() else 0


def document_ids(tokens_BxL: jax.Array, end: int) -> jax.Array:
  """Numbers the documents of each row; an `end` token is its document's last."""
  ends = (tokens_BxL == end).astype(jnp.int32)
  return jnp.cumsum(ends, axis=1) - ends


def attend(
  q_BxLxHxK: jax.Array,
  k_BxLxGxK: jax.Array,
  v_BxLxGxK: jax.Array,
  context: Context,
  *,
  causal: bool,
  window: int = 0,
) -> jax.Array:
  """Returns softmax(q k / sqrt(K)) v, of the shape and dtype of the queries.

  With a `window`, a query sees only the keys at a smaller distance.
  """
  arrays = q_BxLxHxK, k_BxLxGxK, v_BxLxGxK
  documents = context.documents_BxL
  if context.kernel == SPLASH:
    device = jax.sharding.get_abstract_mesh().abstract_device
    kernel = functools.partial(
      _splash,
      causal=causal,
      interpret=(device or jax.devices()[0]).device_kind == 'cpu',
      tile=context.splash_block,
      window=window,
    )
    return _on_each_device(kernel, *arrays, documents)
  if context.kernel == CUDNN:
    kernel = functools.partial(_cudnn, causal=causal, window=window)
    return _on_each_device(kernel, *arrays, documents)
  length = q_BxLxHxK.shape[1]
  if not context.train and length > QUERY_BLOCK:
    return blockwise(*arrays, documents, causal=causal, window=window)
  visible = _visible(documents, length, window)
  if causal:
    past = jnp.tril(jnp.ones((1, 1, length, length), bool))
    visible = past if visible is None else past & visible
  output: jax.Array = checkpoint_name(plain(*arrays, visible), OUTPUT)
  return output


def plain(
  q_BxLxHxK: jax.Array,
  k_BxMxGxK: jax.Array,
  v_BxMxGxK: jax.Array,
  visible_Bx1xLxM: jax.Array | None,
) -> jax.Array:
  """Attends by building the whole matrix of scores."""
  heads, size = q_BxLxHxK.shape[2:]
  k, v = _with_heads(k_BxMxGxK, heads), _with_heads(v_BxMxGxK, heads)
  scores = jnp.einsum('blhk,bmhk->bhlm', q_BxLxHxK, k).astype(jnp.float32)
  scores = scores * size**-0.5
  if visible_Bx1xLxM is not None:
    scores = jnp.where(visible_Bx1xLxM, scores, -1e30)
  weights_BxHxLxM = jax.nn.softmax(scores, axis=-1).astype(q_BxLxHxK.dtype)
  return jnp.einsum('bhlm,bmhk->blhk', weights_BxHxLxM, v)


def blockwise(
  q_BxLxHxK: jax.Array,
  k_BxMxGxK: jax.Array,
  v_BxMxGxK: jax.Array,
  documents_BxL: jax.Array | None = None,
  *,
  causal: bool,
  start: jax.Array | int = 0,
  window: int = 0,
) -> jax.Array:
  """Computes plain attention in memory that is linear in the length.

  The queries are at positions `start` to `start + L - 1` among the keys.
  """
  length, heads = q_BxLxHxK.shape[1:3]
  k, v = _with_heads(k_BxMxGxK, heads), _with_heads(v_BxMxGxK, heads)
  size = min(length, QUERY_BLOCK)

  @functools.partial(jax.checkpoint, prevent_cse=False)
  def block(output: jax.Array, first: jax.Array) -> tuple[jax.Array, None]:
    def part(x: jax.Array) -> jax.Array:
      return jax.lax.dynamic_slice_in_dim(x, first, size, axis=1)

    visible = jnp.ones((1, 1, 1), bool)
    positions = start + first + jnp.arange(size)
    if causal:
      visible = (jnp.arange(k.shape[1])[None] <= positions[:, None])[None]
    if window:
      visible &= _near(positions, k.shape[1], window)[None]
    if documents_BxL is not None:
      visible &= part(documents_BxL)[:, :, None] == documents_BxL[:, None, :]
    mixed = plain(part(q_BxLxHxK), k, v, visible[:, None])
    return jax.lax.dynamic_update_slice_in_dim(output, mixed, first, 1), None

  # The last block overlaps the one before it, so that none needs padding. The
  # output starts as the queries, because XLA allocates all layers' zeros at once.
  firsts = jnp.minimum(jnp.arange(0, length, size), length - size)
  output: jax.Array = jax.lax.scan(block, q_BxLxHxK, firsts)[0]
  return output


def _with_heads(x_BxLxGxK: jax.Array, heads: int) -> jax.Array:
  """Repeats each key-value head, so that there are `heads` in all."""
  times = heads // x_BxLxGxK.shape[2]
  return jnp.repeat(x_BxLxGxK, times, axis=2) if times > 1 else x_BxLxGxK


def _same_document(documents_BxL: jax.Array) -> jax.Array:
  return (documents_BxL[:, :, None] == documents_BxL[:, None, :])[:, None]


def _near(positions: jax.Array, keys: int, window: int) -> jax.Array:
  return jnp.abs(positions[:, None] - jnp.arange(keys)[None]) < window


def _visible(
  documents_BxL: jax.Array | None, length: int, window: int
) -> jax.Array | None:
  same = None if documents_BxL is None else _same_document(documents_BxL)
  if not window:
    return same
  near = _near(jnp.arange(length), length, window)[None, None]
  return near if same is None else near & same


def _on_each_device(
  kernel: Callable[..., jax.Array],
  q: jax.Array,
  k: jax.Array,
  v: jax.Array,
  documents_BxL: jax.Array | None,
) -> jax.Array:
  """Applies a kernel, which XLA cannot partition, to each device's shard."""
  mesh = jax.sharding.get_abstract_mesh()
  if mesh.empty or mesh.size == 1:
    return kernel(q, k, v, documents_BxL)
  # Every device needs the key-value heads of its queries.
  heads = math.lcm(k.shape[2], mesh.shape['tensor'])
  rows = placement.ROWS if placement.row_shards(len(q)) > 1 else None
  by_head = PartitionSpec(rows, None, 'tensor', None)
  output: jax.Array = jax.shard_map(
    kernel,
    in_specs=(by_head, by_head, by_head, PartitionSpec(rows)),
    out_specs=by_head,
    check_vma=False,  # The kernels do not declare how their outputs vary.
  )(q, _with_heads(k, heads), _with_heads(v, heads), documents_BxL)
  return output


def _splash(
  q: jax.Array,
  k: jax.Array,
  v: jax.Array,
  documents_BxL: jax.Array | None,
  *,
  causal: bool,
  interpret: bool,
  tile: int,
  window: int = 0,
) -> jax.Array:
  # Importing Pallas would delay the start of islands that do not use it.
  from jax.experimental.pallas.ops.tpu import splash_attention as splash

  _, length, heads, size = q.shape
  block = next(x for x in SPLASH_BLOCKS if x <= tile and length % x == 0)
  mask: splash.Mask = (splash.CausalMask if causal else splash.FullMask)(
    (length, length)
  )
  if window:
    mask = splash.LocalMask(
      (length, length), (window - 1, 0 if causal else window - 1), 0
    )
  kernel = splash.make_splash_mha_single_device(
    splash.MultiHeadMask([mask] * heads),
    # The fused backward kernel would keep a copy of the queries' gradient for
    # each tile of keys.
    block_sizes=splash.BlockSizes(
      block_q=block,
      block_kv=block,
      block_q_dkv=block,
      block_kv_dkv=block,
      block_q_dq=block,
      block_kv_dq=block,
    ),
    residual_checkpoint_name=OUTPUT,
    interpret=interpret,
  )
  segments = None
  if documents_BxL is not None:
    segments = splash.SegmentIds(documents_BxL, documents_BxL)
  q = (q.astype(jnp.float32) * size**-0.5).astype(q.dtype)  # It does not scale.
  output_BxHxLxK: jax.Array = jax.vmap(kernel)(
    q.swapaxes(1, 2), k.swapaxes(1, 2), v.swapaxes(1, 2), segments
  )
  return output_BxHxLxK.swapaxes(1, 2)


def _cudnn(
  q: jax.Array,
  k: jax.Array,
  v: jax.Array,
  documents_BxL: jax.Array | None,
  *,
  causal: bool,
  window: int = 0,
) -> jax.Array:
  # cuDNN's own window is causal. Documents need the L x L mask anyway.
  is_native = window and causal and documents_BxL is None
  rows, length, heads, _ = q.shape
  mask = None if is_native else _visible(documents_BxL, length, window)
  # Islands that share all their devices take turns instead.
  is_mapped = (
    jax.sharding.get_abstract_mesh().shape.get(placement.ISLAND, 1) > 1
  )
  if mask is not None and documents_BxL is not None and is_mapped:
    # JAX cannot vmap the kernel over a mask that the heads share.
    mask = jnp.broadcast_to(mask, (rows, heads, length, length))
  return jax.nn.dot_product_attention(
    q,
    k,
    v,
    mask=mask,
    is_causal=causal,
    local_window_size=(window - 1, 0) if is_native else None,
    implementation='cudnn',
  )
