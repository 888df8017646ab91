"""The transport between threads of one process.

Messages go through the same records as on the wire, so that both transports
refuse the same things; payloads are copied, as a wire would.
"""

import hmac
import threading

import numpy as np

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import serialization
from diloco_jax.transport import base

HEADER_BYTES = 24  # counted for a message, as on the wire


class Hub:
  """A server and its clients."""

  def __init__(self, token: str, options: base.TransportOptions | None = None):
    if not token:
      raise ValueError('a token is required')
    self.token = token
    self._options = options or base.TransportOptions()
    # One for all ends: a link is made and broken at both of them at once.
    self._lock = threading.Lock()
    self._clients = 0
    self._server = _Endpoint(self._options, m.TO_ISLAND, self._lock)

  def server(self) -> base.Endpoint:
    return self._server

  def connect(self, token: str) -> base.Endpoint:
    """A client; one with a wrong token gets nothing but TokenRefused."""
    client = _Endpoint(self._options, m.TO_SYNCER, self._lock)
    if not hmac.compare_digest(token.encode(), self.token.encode()):
      client._inbox.put(base.TokenRefused(base.SYNCER))
      return client
    with self._lock:
      if not self._server.closed:
        self._clients += 1
        name = f'c{self._clients}'
        self._server.link(name, client, base.SYNCER)
        client.link(base.SYNCER, self._server, name)
    return client


class _Endpoint(base.Receiver):
  """One end, linked to others by name."""

  def __init__(
    self,
    options: base.TransportOptions,
    sends: tuple[type, ...],
    lock: threading.Lock,
  ):
    super().__init__(options)
    self._options = options
    self._sends = sends
    self.closed = False
    self._lock = lock
    self._links: dict[str, tuple[_Endpoint, str]] = {}
    self._traffic = base.Traffic(0, 0)

  def link(self, name: str, other: '_Endpoint', our_name: str) -> None:
    """With the lock held."""
    self._links[name] = (other, our_name)
    self._inbox.put(base.PeerUp(name))

  def send(
    self,
    peer: str,
    message: m.Message,
    payload: base.Payload | None = None,
    priority: int = 0,
  ) -> bool:
    """See base.Endpoint; nothing queues here, so priority has no effect."""
    base.check(message, payload, priority, self._sends)
    message = serialization.message_from_plain(serialization.to_plain(message))
    nbytes = HEADER_BYTES
    if payload is not None:
      nbytes += payload.nbytes
      if payload.nbytes > self._options.payload_bytes_max:
        return False
      payload = base.Payload(
        payload.kind, tuple(np.array(x) for x in payload.buffers)
      )
    with self._lock:
      link = self._links.get(peer)
      if link is None:
        return False
      other, our_name = link
      item = base.Delivery(our_name, message, payload)
      if not other._inbox.offer_message(item, nbytes):
        return False
      bulk = 0 if payload is None else nbytes
      sent = base.Traffic(bytes_in=0, bytes_out=nbytes, bulk_out=bulk)
      received = base.Traffic(bytes_in=nbytes, bytes_out=0, bulk_in=bulk)
      self._traffic = base.total(self._traffic, sent)
      other._traffic = base.total(other._traffic, received)
      return True

  def traffic(self) -> base.Traffic:
    with self._lock:
      return self._traffic

  def close(self) -> None:
    with self._lock:
      self.closed = True
      for peer, (other, our_name) in self._links.items():
        del other._links[our_name]
        self._inbox.put(base.PeerDown(peer, 'closed here'))
        other._inbox.put(base.PeerDown(our_name, 'closed by the peer'))
      self._links.clear()
    self._inbox.close()
