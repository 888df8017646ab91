"""The connections of one island to several shards, as one endpoint."""

from collections.abc import Sequence
import threading

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import shard_router
from diloco_jax.transport import base


class Several(base.Receiver):
  """Peers are named by `shards.peer_of`; otherwise see `base.Endpoint`.

  A thread for each connection hands over what comes. Where nobody takes it the
  thread waits, and with it the sender, as with one connection.
  """

  def __init__(
    self,
    endpoints: Sequence[base.Endpoint],
    options: base.TransportOptions | None = None,
  ):
    """Owns the endpoints: one to each shard, in their order."""
    super().__init__(options or base.TransportOptions())
    self._endpoints = tuple(endpoints)
    self._closing = threading.Event()
    self._threads = [
      threading.Thread(
        target=self._pass_on, args=(shard,), name='shard', daemon=True
      )
      for shard in range(len(self._endpoints))
    ]
    for thread in self._threads:
      thread.start()

  def _pass_on(self, shard: int) -> None:
    peer = shard_router.peer_of(base.SYNCER, shard)
    while not self._closing.is_set():
      for item in self._endpoints[shard].receive(None):
        item = item._replace(peer=peer)
        if isinstance(item, base.Delivery):
          nbytes = 0 if item.payload is None else item.payload.nbytes
          self._inbox.put_message(item, nbytes, self._closing.is_set)
        else:
          self._inbox.put(item)

  def send(
    self,
    peer: str,
    message: m.Message,
    payload: base.Payload | None = None,
    priority: int = 0,
  ) -> bool:
    """See base.Endpoint."""
    endpoint = self._endpoints[shard_router.shard_of(peer)]
    return endpoint.send(base.SYNCER, message, payload, priority)

  @property
  def trouble(self) -> str:
    """See `base.Endpoint`."""
    return '; '.join(x.trouble for x in self._endpoints if x.trouble)

  def traffic(self) -> base.Traffic:
    return base.total(*(x.traffic() for x in self._endpoints))

  def close(self) -> None:
    self._closing.set()
    self._inbox.close()
    for endpoint in self._endpoints:
      endpoint.close()
    for thread in self._threads:
      thread.join()
