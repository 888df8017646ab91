"""Decodes and verifies what the syncer has broadcast, on the driver's threads.

A broadcast has a fragment's whole value, or encoded *differences* from a *base*, which
is the island's anchor or the initial parameters. No value is returned unless it has
the announced digest. These functions have no state.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import host_decoding
from diloco_jax.island.exchange import codec_programs
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.transport import base as transport


class Broadcast(NamedTuple):
  """A received version of one fragment, and what is needed to decode it."""

  version: m.Version
  digest: str
  mode: str  # How it is to be adopted.
  payload: transport.Payload
  specs: Mapping[str, jax.ShapeDtypeStruct]
  download: str | A.Codec
  base: Callable[[], Host | None]
  is_training: Callable[[], bool]  # Whether the island has joined by now.


def whole_codec(download: str | A.Codec) -> str | A.Codec:
  """Returns the codec of whole values, which are never quantized."""
  return 'f32' if A.quantizes(download) else download


def start_decoding(x: Broadcast) -> Callable[[], Host | None]:
  """Dispatches the decoding. The result waits for the value, or returns None."""
  if x.payload.kind == transport.DIFFERENCES:
    return lambda: caught_up(x)
  decoded = _decoded(x)
  return lambda: None if decoded is None else _verified(x, _value(x, decoded))


def caught_up(x: Broadcast) -> Host | None:
  """Adds differences one by one in NumPy, so that they round as on the syncer."""
  value, buffers = x.base(), x.payload.buffers
  if value is None:
    return None
  each = len(A.encoded_spec(x.specs, x.download))
  try:
    for k in range(0, len(buffers), each):
      difference = A.from_buffers(x.specs, x.download, buffers[k : k + each])
      value = host_decoding.stepped(value, difference)
  except ValueError:
    return None
  return _verified(x, value)


def _verified(x: Broadcast, value: Host | None) -> Host | None:
  return (
    value if value is not None and A.tree_digest(value) == x.digest else None
  )


def _decoded(x: Broadcast) -> Device | None:
  codecs = {A.codec_name(y): y for y in (whole_codec(x.download), x.download)}
  if x.payload.kind not in codecs:
    return None
  try:
    encoded = A.from_buffers(x.specs, codecs[x.payload.kind], x.payload.buffers)
    return A.decode_received(encoded, codec_programs.decode)
  except ValueError:
    return None


def _value(x: Broadcast, decoded: Device) -> Host | None:
  if x.payload.kind == 'f32' or not A.quantizes(x.download):
    # It is copied, because the transport takes its receive buffers back.
    return {name: np.array(y, np.float32) for name, y in decoded.items()}
  if (base := x.base()) is None:
    return None
  # NumPy adds, as in `A.stepped`, so that the bits are the syncer's.
  return {name: y + np.asarray(decoded[name]) for name, y in base.items()}
