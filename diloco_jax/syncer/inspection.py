"""Checks a contribution's arrays, in real and in simulated runs alike."""

from collections.abc import Callable
import math
from typing import NamedTuple

from diloco_jax import algorithm as A
from diloco_jax.algorithm import agreement
from diloco_jax.syncer.piecewise import Contribution
from diloco_jax.syncer.store import Fragment
from diloco_jax.syncer.store import Store
from diloco_jax.transport.base import Payload


class Inspection(NamedTuple):
  """The reason for refusing a contribution, or else its norm and values."""

  reason: str
  norm: float = 0.0
  delta: Fragment | Contribution | None = None


def inspect(
  store: Store,
  fragment: int,
  payload: Payload,
  corrupt: Callable[[Fragment], Fragment] | None = None,
) -> Inspection:
  """Decodes and checks a payload. A simulation injects faults by `corrupt`."""
  try:
    if corrupt is None:
      delta, norm = store.inspect(fragment, payload)
    else:
      delta = corrupt(store.unpack(fragment, payload, store.upload))
      norm = agreement.norm(delta)
  except ValueError:
    is_expected = payload.kind == A.codec_name(store.upload)
    return Inspection('shape' if is_expected else 'dtype')
  if not math.isfinite(norm):
    return Inspection('nonfinite')
  return Inspection('', store.guarded_norm(fragment, delta, norm), delta)
