"""An endpoint that spoils what its island sends, when it is told to."""

import threading

import numpy as np

from diloco_jax.protocol import messages as m
from diloco_jax.transport import base as transport


class SpoilingEndpoint(transport.Wrapper):
  """Everything passes, but the next contributions become NaN on demand."""

  def __init__(self, inner: transport.Endpoint):
    super().__init__(inner)
    self._left = 0
    self._lock = threading.Lock()

  def spoil(self, count: int) -> None:
    """The next `count` contributions are not finite."""
    with self._lock:
      self._left += count

  def send(
    self,
    peer: str,
    message: m.Message,
    payload: transport.Payload | None = None,
    priority: int = 0,
  ) -> bool:
    if payload is not None and isinstance(message, m.Contribution):
      with self._lock:
        spoiled = self._left > 0
        self._left -= spoiled
      if spoiled:
        # All bits set are a NaN in every float format.
        buffers = tuple(np.full_like(x, 255) for x in payload.buffers)
        payload = transport.Payload(payload.kind, buffers)
    return self._inner.send(peer, message, payload, priority)
