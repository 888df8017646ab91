"""The compiled codecs of an island that holds whole fragments.

Each program covers a fragment, because a device queues only a few dozen programs
and a further dispatch waits for the running step. The programs see positions in
place of names, so fragments of equal shapes share a compilation.
"""

from collections.abc import Iterable, Mapping
import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.island.multihost.group import Host

Shapes = Mapping[str, jax.ShapeDtypeStruct]

_encode = jax.jit(compress.encode_with_state, static_argnames='codec')
_decode = jax.jit(A.decode)


@functools.partial(jax.jit, static_argnames=('codec', 'keeps_delta'))
def _encode_difference(
  anchor: Device,
  local: Device,
  lost: Host,
  state: Host,
  codec: str | A.Codec,
  keeps_delta: bool,
) -> tuple[A.Encoded, Device, jax.Array, Device]:
  delta = {
    name: anchor[name] - x.astype(jnp.float32) for name, x in local.items()
  }
  finite = jnp.stack([jnp.isfinite(x).all() for x in delta.values()]).all()
  total = delta | {name: delta[name] + x for name, x in lost.items()}
  encoded, after = compress.encode_with_state(total, codec, state)
  return encoded, after, finite, delta if keeps_delta else {}


class _Renaming:
  """Replaces the names of a fragment's tensors."""

  def __init__(self, new_names: Mapping[str, str]):
    self._new = new_names

  def tensors[T](self, values: Mapping[str, T]) -> dict[str, T]:
    return {self._new[name]: x for name, x in values.items()}

  def state[T](self, values: Mapping[str, T]) -> dict[str, T]:
    renamed = {}
    for key, x in values.items():
      leaf, _, name = key.partition('/')
      renamed[f'{leaf}/{self._new[name]}'] = x
    return renamed

  def encoded(self, encoded: A.Encoded) -> A.Encoded:
    names = tuple(self._new[x] for x in encoded.names)
    return dataclasses.replace(encoded, names=names)


def _renamings(names: Iterable[str]) -> tuple[_Renaming, _Renaming]:
  """Returns a renaming to positions that keeps the order, and its inverse."""
  positions = {name: f'{k:09d}' for k, name in enumerate(sorted(names))}
  return _Renaming(positions), _Renaming({v: k for k, v in positions.items()})


def encode(
  values: Host, codec: str | A.Codec, state: Host
) -> tuple[A.Encoded, Device]:
  """Returns an encoded fragment and the codec's next state."""
  if not A.quantizes(codec):
    return compress.encode_with_state(values, codec, state)
  numbered, named = _renamings(values)
  encoded, after = _encode(
    numbered.tensors(values), codec=codec, state=numbered.state(state)
  )
  return named.encoded(encoded), named.state(after)


def encode_difference(
  anchor: Device,
  local: Device,
  lost: Host,
  *,
  codec: str | A.Codec,
  keeps_delta: bool,
  state: Host,
) -> tuple[A.Encoded, Device, jax.Array, Device]:
  """Returns Δ encoded, the codec's state, whether Δ is finite, and Δ if kept."""
  numbered, named = _renamings(local)
  encoded, after, finite, delta = _encode_difference(
    numbered.tensors(anchor),
    numbered.tensors(local),
    numbered.tensors(lost),
    numbered.state(state),
    codec=codec,
    keeps_delta=keeps_delta,
  )
  return (
    named.encoded(encoded),
    named.state(after),
    finite,
    named.tensors(delta),
  )


def decode(encoded: A.Encoded) -> Device:
  """Returns the float32 tensors of an encoded fragment."""
  if not A.quantizes(encoded.codec):
    return A.decode(encoded)
  numbered, named = _renamings(encoded.names)
  return named.tensors(_decode(numbered.encoded(encoded)))


def _numbered(shapes: Shapes) -> Shapes:
  numbered, _ = _renamings(shapes)
  return numbered.tensors(shapes)


def compile_encode(specs: Shapes, codec: str | A.Codec) -> None:
  _encode.lower(_numbered(specs), codec=codec, state={}).compile()


def compile_encode_difference(
  like: Shapes, codec: str | A.Codec, keeps_delta: bool
) -> None:
  local = _numbered(like)
  anchor = {name: x.update(dtype=np.float32) for name, x in local.items()}
  _encode_difference.lower(
    anchor, local, {}, {}, codec=codec, keeps_delta=keeps_delta
  ).compile()


def compile_decode(specs: Shapes, codec: str | A.Codec) -> None:
  encoded, _ = _encode.eval_shape(_numbered(specs), codec=codec, state={})
  _decode.lower(encoded).compile()
