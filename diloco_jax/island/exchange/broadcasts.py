"""Decodes and verifies what the syncer has broadcast, on an island's first host.

A broadcast has a fragment's whole value, or encoded *differences* from a *base*, which
is the island's anchor or the initial parameters. No value is returned unless it has
the announced digest. These functions have no state.
"""

from collections.abc import Mapping
from typing import NamedTuple

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import host_decoding
from diloco_jax.island.multihost.group import Host
from diloco_jax.transport import base as transport

Specs = Mapping[str, jax.ShapeDtypeStruct]


class Verified(NamedTuple):
  """A fragment's value, and the single message of the download codec behind it, if any."""

  value: Host
  encoded: A.Encoded | None = None


def whole_codec(download: str | A.Codec) -> str | A.Codec:
  """Returns the codec of whole values, which are never quantized."""
  return 'f32' if A.quantizes(download) else download


def has_differences(
  payload: transport.Payload, download: str | A.Codec
) -> bool:
  is_one = A.quantizes(download) and payload.kind == A.codec_name(download)
  return is_one or payload.kind == transport.DIFFERENCES


def _whole(
  payload: transport.Payload, specs: Specs, download: str | A.Codec
) -> Verified:
  codec = whole_codec(download)
  if payload.kind != A.codec_name(codec):
    raise ValueError(f'the unexpected codec {payload.kind}')
  encoded = A.from_buffers(specs, codec, payload.buffers)
  # It is copied, because the transport takes its receive buffers back.
  value = {k: np.array(x, np.float32) for k, x in A.decode(encoded).items()}
  return Verified(value, None if codec == 'f32' else encoded)


def _caught_up(
  payload: transport.Payload, specs: Specs, download: str | A.Codec, value: Host
) -> Verified:
  """Adds differences one by one in NumPy, so that they round as on the syncer."""
  each, encoded = len(A.encoded_spec(specs, download)), None
  for k in range(0, len(payload.buffers), each):
    encoded = A.from_buffers(specs, download, payload.buffers[k : k + each])
    value = host_decoding.stepped(value, encoded)
  return Verified(value, encoded if len(payload.buffers) == each else None)


def verified(
  payload: transport.Payload,
  digest: str,
  specs: Specs,
  download: str | A.Codec,
  base: Host | None,
) -> Verified | None:
  """Returns a broadcast's value, or None if it is damaged or needs another base."""
  try:
    if not has_differences(payload, download):
      found = _whole(payload, specs, download)
    elif base is not None:
      found = _caught_up(payload, specs, download, base)
    else:
      return None
  except ValueError:
    return None
  return found if A.tree_digest(found.value) == digest else None
