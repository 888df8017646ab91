"""Sends a syncer what is not part of training: tensor lists, state and metrics."""

from collections.abc import Sequence
from concurrent import futures
import itertools
import logging
import math
import threading
import time

import numpy as np

from diloco_jax.protocol import messages as m
from diloco_jax.transport import base

TENSORS, VALUE, STATE, METRICS = 'tensors', 'value', 'state', 'metrics'
CLAIM = 'claim'  # Asks to be the island that evaluates.
SITE_STATE = 'site_state'  # Like STATE, but kept only if the run has no data.
# An island offers the model state that it trains with, and sends it if asked.
STATE_OFFER = 'state_offer'
TRAINED_STATE = 'trained_state'
SITE = 'site'  # Names an island's site. The answer is its first loss, if any.
ISLAND_RULE = 'island_rule'  # The sketch of a training loop's rule.
# Answers other than these and '' are errors.
SEND_VALUES, ASK_AGAIN = 'send the values', 'ask again'
_PENDING_MAX = 256


def contents(payload: base.Payload) -> tuple[str, Sequence[np.ndarray]]:
  """Returns an attachment's text and its arrays' bytes. Raises ValueError."""
  text, *arrays = payload.buffers
  if text.nbytes > 1 << 24:
    raise ValueError('more than 16 MiB of text')
  return text.tobytes().decode(), arrays


class Sender(base.Wrapper):
  """An island's endpoint that resends attachments until they are answered."""

  def __init__(self, inner: base.Endpoint) -> None:
    super().__init__(inner)
    self._numbers = itertools.count(1)
    self._pending: dict[
      int, tuple[m.Attachment, base.Payload, futures.Future[str]]
    ] = {}
    self._changed = threading.Condition()
    self._is_up = True

  def _made(
    self, island: int, kind: str, text: str, arrays: Sequence[np.ndarray]
  ) -> tuple[m.Attachment, base.Payload]:
    parts = (np.frombuffer(text.encode(), np.uint8), *arrays)
    buffers = (
      np.ascontiguousarray(x).reshape(-1).view(np.uint8) for x in parts
    )
    return m.Attachment(island, next(self._numbers)), base.Payload(
      kind, tuple(buffers)
    )

  def ask(
    self,
    island: int,
    kind: str,
    text: str,
    arrays: Sequence[np.ndarray] = (),
    until: float = math.inf,
  ) -> str:
    """Returns the answer, while nobody else receives.

    Raises:
      TimeoutError: There is none at the monotonic time `until`.
      ConnectionRefusedError: The token is refused.
    """
    message, payload = self._made(island, kind, text, arrays)
    is_sent = False
    while time.monotonic() < until:
      is_sent = is_sent or self.send(base.SYNCER, message, payload)
      for item in self._inner.receive(0.2):
        match item:
          case base.TokenRefused():
            raise ConnectionRefusedError(self.trouble)
          case base.PeerUp(base.SYNCER):
            is_sent = False
          case base.Delivery(message=m.Receipt(message.number, answer)):
            return str(answer)
    raise TimeoutError

  def post(
    self, island: int, kind: str, text: str, arrays: Sequence[np.ndarray] = ()
  ) -> futures.Future[str]:
    """Sends in the background. Newer arrays replace older ones of their kind."""
    answer: futures.Future[str] = futures.Future()
    message, payload = self._made(island, kind, text, arrays)
    with self._changed:
      kept = [
        x for x in self._pending.items() if not arrays or x[1][1].kind != kind
      ]
      self._pending = {
        **dict(kept[-_PENDING_MAX:]),
        message.number: (message, payload, answer),
      }
    self.send(base.SYNCER, message, payload, 1)
    return answer

  def flush(self, timeout_s: float) -> None:
    """Waits until all is answered, unless the syncer is unreachable."""
    with self._changed:
      self._changed.wait_for(
        lambda: not (self._pending and self._is_up), timeout_s
      )

  def _on_receive(self, item: base.Incoming) -> base.Incoming | None:
    match item:
      case base.Delivery(message=m.Receipt(number, answer)):
        self._on_receipt(number, answer)
        return None
      case base.PeerDown(base.SYNCER):
        with self._changed:
          self._is_up = False
          self._changed.notify_all()
      case base.PeerUp(base.SYNCER):
        with self._changed:
          self._is_up = True
          for message, payload, _ in self._pending.values():
            self.send(base.SYNCER, message, payload, 1)
    return item

  def _on_receipt(self, number: int, answer: str) -> None:
    with self._changed:
      if pending := self._pending.pop(number, None):
        _, payload, future = pending
        future.set_result(answer)
        if payload.kind != SITE and answer not in ('', SEND_VALUES, ASK_AGAIN):
          logging.warning('the syncer answers: %r', answer[:500])
      self._changed.notify_all()
