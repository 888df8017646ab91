"""Codecs: how a fragment looks on the wire."""

from collections.abc import Callable, Iterable, Mapping, Sequence
import dataclasses
import functools
import math
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
import ml_dtypes
import numpy as np

from diloco_jax import signatures
from diloco_jax.algorithm import keywords
from diloco_jax.algorithm import quantize
from diloco_jax.algorithm import sparsify
from diloco_jax.pytrees import PyTree

Spec = tuple[tuple[int, ...], np.dtype]  # shape and dtype of one array
Specs = Mapping[str, Any]  # name -> something with a shape


class Codec(NamedTuple):
  """The functions that encode a tensor as arrays and decode it again."""

  encode: Callable[[jax.Array], tuple[jax.Array, ...]]
  decode: Callable[[Sequence[jax.Array], tuple[int, ...]], jax.Array]
  spec: Callable[[tuple[int, ...]], tuple[Spec, ...]]  # arrays of a shape
  quantizes: bool = False  # too coarse for parameters, not for differences
  name: str = ''  # On the wire, for a codec that is not in CODECS.


class _OwnCodec:
  """Adapts a user's codec. Calling it encodes a tensor as island 0 does at first.

  If the decoder takes `island`, the sender's index travels as a last array.
  """

  def __init__(self, codec: PyTree, islands: int) -> None:
    self.codec, self._islands = codec, islands
    self.has_state = bool(getattr(codec, 'init', None))
    self._sends_island = signatures.takes(codec.decode, 'island')
    self._reads_island = self._sends_island or any(
      signatures.takes(getattr(codec, x), 'island')
      for x in ('encode', 'init')[: 1 + self.has_state]
    )
    # Compiled everywhere, so that the syncer and islands decode the same bits.
    self._encode = jax.jit(self._advance)
    self.decode = jax.jit(self._decode, static_argnums=1)

  def __call__(self, x: jax.Array) -> tuple[jax.Array, ...]:
    return self.advance(x, None, 0)[0]

  def _call(self, name: str, island: ArrayLike | None, *args: PyTree) -> PyTree:
    place = keywords.place(0 if island is None else island, self._islands)
    return keywords.call(getattr(self.codec, name), *args, **place)

  def init(self, shape: tuple[int, ...], island: ArrayLike | None) -> PyTree:
    return self._call('init', island, shape) if self.has_state else ()

  def advance(
    self, x: jax.Array, leaves: Sequence[jax.Array] | None, island: ArrayLike
  ) -> tuple[tuple[jax.Array, ...], list[jax.Array]]:
    """Returns the arrays and the state's next leaves. At the start, it has None."""
    own = jnp.asarray(island, jnp.int32) if self._reads_island else None
    arrays, after = self._encode(x, leaves, own)
    return arrays, after

  def _advance(
    self,
    x: jax.Array,
    leaves: Sequence[jax.Array] | None,
    island: jax.Array | None,
  ) -> PyTree:
    first, structure = jax.tree.flatten(self.init(x.shape, island))
    state = jax.tree.unflatten(structure, first if leaves is None else leaves)
    if self.has_state:
      # A key from the values differs between tensors, rounds and islands, and is
      # the same when a run is repeated.
      key = jax.random.key(jnp.sum(jax.lax.bitcast_convert_type(x, jnp.uint32)))
      arrays, state = self._call('encode', island, x, state, key)
    else:
      arrays = self._call('encode', island, x)
    if not isinstance(arrays, tuple | list):
      raise TypeError('`encode` must return a tuple of arrays')
    after = [jnp.asarray(y) for y in jax.tree.leaves(state)]
    if [(y.shape, y.dtype) for y in after] != [
      (jnp.shape(y), jnp.result_type(y)) for y in first
    ]:
      raise TypeError('`encode` must keep the shapes and dtypes of the state')
    return (*arrays, island) if self._sends_island else arrays, after

  def _decode(
    self, arrays: Sequence[jax.Array], shape: tuple[int, ...]
  ) -> PyTree:
    if self._sends_island:
      return self._call('decode', arrays[-1], arrays[:-1], shape)
    return self._call('decode', None, arrays, shape)


def _cast(dtype: Any) -> Codec:
  """A codec that only changes the dtype."""
  return Codec(
    encode=lambda x: (x if x.dtype == dtype else x.astype(dtype),),
    decode=lambda arrays, shape: (
      arrays[0].astype(jnp.float32, copy=False).reshape(shape)
    ),
    spec=lambda shape: ((shape, np.dtype(dtype)),),
  )


def _blockwise(bits: int) -> Codec:
  return Codec(
    encode=functools.partial(quantize.encode_int, bits=bits),
    decode=functools.partial(quantize.decode_int, bits=bits),
    spec=functools.partial(quantize.spec, bits=bits),
    quantizes=True,
  )


CODECS = {
  'f32': _cast(np.float32),
  'bf16': _cast(ml_dtypes.bfloat16),
  'int8': _blockwise(8),
  'int4': _blockwise(4),
  'fp4_e3m0': Codec(
    encode=quantize.encode_e3m0,
    decode=quantize.decode_e3m0,
    spec=functools.partial(quantize.spec, bits=4),
    quantizes=True,
  ),
  'int2': _blockwise(2),  # for comparison: too coarse to train with
}


TOPK = 'topk'


@functools.cache
def topk_codec(k: int, bits: int) -> Codec:
  """Returns the codec that keeps k of 4,096 values, with `bits` bits each."""
  return Codec(
    encode=functools.partial(sparsify.encode, k=k, bits=bits),
    decode=functools.partial(sparsify.decode, k=k, bits=bits),
    spec=functools.partial(sparsify.spec, k=k, bits=bits),
    quantizes=True,
    name=f'{TOPK}-{k}-{bits}',
  )


class Blockwise(NamedTuple):
  """How a quantizing codec of CODECS decodes whole blocks."""

  bits: int
  decode: Callable[[jax.Array, jax.Array], jax.Array]


BLOCKWISE = {
  f'int{x}': Blockwise(x, functools.partial(quantize.decode_int_blocks, bits=x))
  for x in (8, 4, 2)
} | {'fp4_e3m0': Blockwise(4, quantize.decode_e3m0_blocks)}


class TensorCodec(Protocol):
  """A user's codec. Its methods are traced by `jax.jit`.

  A codec that needs state or a random key also has `init(shape) -> state`, and
  its `encode(x, state, key)` returns the arrays and the next state. Each method
  also gets the keyword arguments `island` and `islands` if it accepts them.
  """

  def encode(self, x: jax.Array, /) -> tuple[jax.Array, ...]:
    """Returns the arrays that are sent for an f32 tensor."""

  def decode(
    self, arrays: tuple[jax.Array, ...], shape: tuple[int, ...], /
  ) -> jax.Array:
    """Returns the f32 tensor of this shape that the arrays stand for."""


def custom_codec(name: str, codec: TensorCodec, islands: int = 1) -> Codec:
  """Adapts a user's codec, which is only ever applied to differences."""
  own = _OwnCodec(codec, islands)

  @functools.cache
  def spec(shape: tuple[int, ...]) -> tuple[Spec, ...]:
    arrays = jax.eval_shape(own, jax.ShapeDtypeStruct(shape, np.float32))
    return tuple((x.shape, np.dtype(x.dtype)) for x in arrays)

  return Codec(own, own.decode, spec, quantizes=True, name=name)


def for_islands(codec: str | Codec, islands: int) -> str | Codec:
  """Returns a codec whose user's methods get this value of `islands`."""
  if isinstance(codec, Codec) and isinstance(codec.encode, _OwnCodec):
    return custom_codec(codec.name, codec.encode.codec, islands)
  return codec


def as_codec(
  given: str | Codec | TensorCodec | Callable[[], TensorCodec],
) -> str | Codec:
  """Accepts any codec that `diloco_jax.run` does. Raises ValueError."""
  if isinstance(given, str | Codec):
    return topk_codec(128, bits=2) if given == TOPK else given
  made: PyTree = given
  if isinstance(made, type) or (callable(made) and not hasattr(made, 'encode')):
    made = made()
  if not all(callable(getattr(made, x, None)) for x in ('encode', 'decode')):
    raise ValueError('a codec needs encode(x) and decode(arrays, shape)')
  return custom_codec(type(made).__name__, made)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Encoded:
  """An encoded fragment, as a pytree of the arrays that are sent."""

  arrays: tuple[Any, ...]
  codec: str | Codec = dataclasses.field(metadata={'static': True})
  names: tuple[str, ...] = dataclasses.field(metadata={'static': True})
  shapes: tuple[tuple[int, ...], ...] = dataclasses.field(
    metadata={'static': True}
  )

  @property
  def nbytes(self) -> int:
    """Bytes on the wire, without the header."""
    return sum(
      math.prod(x.shape) * np.dtype(x.dtype).itemsize for x in self.arrays
    )


def with_specs(
  arrays: Iterable[PyTree], codec: str | Codec, specs: Specs
) -> Encoded:
  """Returns the arrays that encode these tensors, in the order of their names."""
  names = tuple(sorted(specs))
  shapes = tuple(tuple(specs[name].shape) for name in names)
  return Encoded(tuple(arrays), codec, names, shapes)


def _codec(name: str | Codec) -> Codec:
  if isinstance(name, Codec):
    return name
  if name not in CODECS:
    raise ValueError(f'codec {name!r}, expected one of {", ".join(CODECS)}')
  return CODECS[name]


def codec_name(codec: str | Codec) -> str:
  """Returns the name under which a codec's payloads travel."""
  return codec.name if isinstance(codec, Codec) else codec


def is_users(codec: str | Codec) -> bool:
  return isinstance(codec, Codec) and not codec.name.startswith(f'{TOPK}-')


def quantizes(codec: str | Codec) -> bool:
  """Returns whether a codec is so coarse that it suits only differences."""
  return _codec(codec).quantizes


def encode(tree: Mapping[str, Any], codec: str | Codec) -> Encoded:
  """Encodes a fragment. The codec 'f32' makes no copy.

  Args:
    tree: Floating-point arrays of any rank, by name.
    codec: A name such as 'int8', or the result of `custom_codec`.

  Raises:
    ValueError: The codec is unknown.

  Example:
    >>> encoded = algorithm.encode({'w': jnp.array([1.0, 1.001])}, 'bf16')
    >>> print(encoded.nbytes, algorithm.decode(encoded)['w'])
    4 [1. 1.]
  """
  how = _codec(codec)
  arrays = (x for name in sorted(tree) for x in how.encode(tree[name]))
  return with_specs(arrays, codec, tree)


def has_state(codec: str | Codec) -> bool:
  encoder = _codec(codec).encode
  return isinstance(encoder, _OwnCodec) and encoder.has_state


def initial_state(
  tree: Specs, codec: str | Codec, island: ArrayLike = 0
) -> dict[str, jax.Array]:
  """Returns the arrays for which an empty state of `encode_with_state` stands."""
  encoder = _codec(codec).encode
  if not isinstance(encoder, _OwnCodec):
    return {}
  return {
    f'{k}/{name}': jnp.asarray(leaf, jnp.result_type(leaf))
    for name, x in tree.items()
    for k, leaf in enumerate(jax.tree.leaves(encoder.init(x.shape, island)))
  }


def encode_with_state(
  tree: Mapping[str, PyTree],
  codec: str | Codec,
  state: Mapping[str, PyTree],
  island: ArrayLike = 0,
) -> tuple[Encoded, dict[str, jax.Array]]:
  """Like `encode`, with the codec's state, which is empty at the start."""
  encoder = _codec(codec).encode
  if not isinstance(encoder, _OwnCodec):
    return encode(tree, codec), {}
  arrays: list[jax.Array] = []
  after: dict[str, jax.Array] = {}
  for name in sorted(tree):
    leaves: list[PyTree] = []
    while (key := f'{len(leaves)}/{name}') in state:
      leaves.append(state[key])
    own, leaves = encoder.advance(tree[name], leaves or None, island)
    arrays.extend(own)
    after |= {f'{k}/{name}': x for k, x in enumerate(leaves)}
  return with_specs(arrays, codec, tree), after


def decode(encoded: Encoded) -> dict[str, Any]:
  """Returns float32 arrays by name; float32 on the host is not copied."""
  how = _codec(encoded.codec)
  tree = {}
  position = 0
  for name, shape in zip(encoded.names, encoded.shapes, strict=True):
    count = len(how.spec(shape))
    part = encoded.arrays[position : position + count]
    tree[name] = how.decode(part, shape)
    position += count
  return tree


def rounded(
  tree: Mapping[str, jax.Array], codec: str | Codec
) -> dict[str, jax.Array]:
  """Returns a fragment as its receiver would decode it, within one program.

  Without the barrier, the GPU and TPU compilers remove a cast to a narrower float
  and back.
  """
  if codec == 'f32':
    return dict(tree)
  if codec in ('int8', 'int4', 'int2'):  # This compiles several times as fast.
    bits = BLOCKWISE[str(codec)].bits
    return {name: quantize.round_int(x, bits) for name, x in tree.items()}
  return decode(jax.lax.optimization_barrier(encode(tree, codec)))


def rounded_with_state(
  tree: Mapping[str, jax.Array],
  codec: str | Codec,
  state: Mapping[str, jax.Array],
  island: ArrayLike = 0,
) -> tuple[dict[str, jax.Array], dict[str, jax.Array]]:
  """Like `rounded`, and returns the codec's next state."""
  if not is_users(codec):
    return rounded(tree, codec), {}
  encoded, after = encode_with_state(tree, codec, state, island)
  return decode(jax.lax.optimization_barrier(encoded)), after


def decode_received(
  encoded: Encoded,
  decoder: Callable[[Encoded], dict[str, jax.Array]] = decode,
) -> dict[str, jax.Array]:
  """Decodes the result of `from_buffers`.

  Raises:
    ValueError: A user's decoder has failed on these values.
  """
  if isinstance(encoded.codec, str):
    return decoder(encoded)
  try:
    decoded = decoder(encoded)
    jax.block_until_ready(decoded)
  except Exception as e:  # A peer's bytes must not end this process.
    raise ValueError(f'the decoder failed: {e}') from e
  return decoded


def stepped(
  value: Mapping[str, np.ndarray],
  step: Encoded,
  decoder: Callable[[Encoded], Mapping[str, jax.Array | np.ndarray]] = decode,
  out: Mapping[str, np.ndarray] | None = None,
) -> dict[str, np.ndarray]:
  """Adds an encoded difference, with identical bits on every host.

  Args:
    value: The float32 arrays, by name.
    step: The encoded difference.
    decoder: Returns the same values as `decode`.
    out: Arrays for the result; by default, new ones.
  """
  decoded = decoder(step)
  # NumPy adds, since a compiler could fuse the product with the sum.
  return {
    name: np.add(x, np.asarray(decoded[name]), out=out[name] if out else None)
    for name, x in value.items()
  }


def compile_codec(
  shapes: Iterable[tuple[int, ...]], codec: str | Codec
) -> None:
  """Compiles a codec for host tensors of these shapes, ahead of their use."""
  if not quantizes(codec):
    return
  for shape in sorted(set(shapes)):
    encoded = encode({'': np.zeros(shape, np.float32)}, codec)
    jax.block_until_ready(decode(encoded))
    jax.block_until_ready(decode(jax.tree.map(np.asarray, encoded)))


def encoded_spec(specs: Specs, codec: str | Codec) -> tuple[Spec, ...]:
  """Returns the shapes and dtypes of an encoded fragment's arrays."""
  how = _codec(codec)
  return tuple(
    spec for name in sorted(specs) for spec in how.spec(specs[name].shape)
  )


def to_buffers(encoded: Encoded) -> tuple[np.ndarray, ...]:
  """Returns the bytes of each array, as a view if it is on the host."""
  return tuple(
    np.ascontiguousarray(x).reshape(-1).view(np.uint8) for x in encoded.arrays
  )


def from_buffers(
  specs: Specs, codec: str | Codec, buffers: Sequence[np.ndarray]
) -> Encoded:
  """Inverts `to_buffers`, and checks the lengths of the received bytes.

  Args:
    specs: The expected shape of each tensor, by name.
    codec: The expected codec.
    buffers: One-dimensional uint8 arrays.

  Raises:
    ValueError: The number of buffers or the length of one is wrong.
  """
  expected = encoded_spec(specs, codec)
  if len(buffers) != len(expected):
    raise ValueError(f'{len(buffers)} buffers, expected {len(expected)}')
  arrays = []
  for buffer, (shape, dtype) in zip(buffers, expected, strict=True):
    nbytes = math.prod(shape) * dtype.itemsize
    if buffer.dtype != np.uint8 or buffer.ndim != 1 or buffer.size != nbytes:
      raise ValueError(f'a buffer of {buffer.nbytes} bytes, expected {nbytes}')
    if dtype == np.bool_ and buffer.max(initial=0) > 1:
      raise ValueError('a buffer of booleans holds other values')
    if buffer.ctypes.data % dtype.itemsize:
      buffer = buffer.copy()  # views of a wider dtype must be aligned
    arrays.append(buffer.view(dtype).reshape(shape))
  return with_specs(arrays, codec, specs)
