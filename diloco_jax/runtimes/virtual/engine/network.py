"""Links between islands and the syncer: slow, lossy, cut, or broken.

Either connections are streams, as in production: in order on each of their
two channels, and lost only as a whole. Or every message is on its own: lost,
repeated and overtaken one by one, which asks more of the protocol.
"""

from collections.abc import Callable
import dataclasses
from typing import Any, NamedTuple

from diloco_jax.chaos import plan
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.runtimes.virtual.engine.compute import noisy
from diloco_jax.runtimes.virtual.engine.kernel import Kernel
from diloco_jax.runtimes.virtual.engine.send_queue import Payload
from diloco_jax.runtimes.virtual.engine.send_queue import SendQueue
from diloco_jax.runtimes.virtual.engine.shared_link import SharedLink
from diloco_jax.transport import progress

UP, DOWN = 'up', 'down'
BULK = frozenset(m.BULK)


class LinkSpeed(NamedTuple):
  """One island's link. Rates are float32 values per second, or 0 for any."""

  latency_s: float
  up: float
  down: float


@dataclasses.dataclass(frozen=True)
class NetworkSettings:
  """Seconds of virtual time."""

  streams: bool = True
  latency_s: float = 0.05  # one way, each message
  latency_cv: float = 0.0
  bandwidth: float = 0.0  # parameters a second, each way of a link; 0: any
  notice_s: float = 2.0  # an end notices within this that the other is gone
  keepalive_s: float = 4.0  # a cut that lasts this long ends a connection
  retry_s: float = 2.0  # between two attempts to connect, at most
  late_s: float = 5.0  # a late message takes this much longer, at most
  # Streams with a bandwidth use a `SendQueue`, and the settings below.
  queued: bool = False
  queue_max: float = 0.0  # Float32 values in a queue; 0: no limit.
  upload_ratio: float = 1.0  # The size of a contribution relative to float32.
  # Under an upload filter, each island's size of each fragment in float32 values.
  upload_sizes: tuple[tuple[float, ...], ...] = ()
  download_ratio: float = 1.0  # The same for a version sent as a difference.
  links: tuple[LinkSpeed, ...] = ()  # By island, in place of the common link.
  # Each way of the syncer's link, which the queued transfers share; 0: any.
  syncer_bandwidth: float = 0.0
  whole_ratio: float = 1.0  # The size of a version that is sent whole.
  # Factors of the contributions and of all other payloads, for a stand-in.
  upload_scale: float = 1.0
  scale: float = 1.0
  state_ratio: float = 2.0  # The size of a peer's state relative to the model.
  model_state_size: int = 0  # The float32 values of it that are model state.

  def speed(self, index: int) -> LinkSpeed:
    if index < len(self.links):
      return self.links[index]
    return LinkSpeed(self.latency_s, self.bandwidth, self.bandwidth)


class Connection:
  """One connection of one island process with one syncer process."""

  __slots__ = ('index', 'island', 'name', 'open', 'order', 'queues', 'stalled')

  def __init__(self, name: str, index: int, island: Any):
    self.name = name
    self.index = index
    self.island = island
    self.open = True
    self.order: dict[tuple[str, bool], float] = {}
    self.stalled: list[tuple[str, m.Message, Any]] = []
    self.queues: dict[str, SendQueue] = {}


class Link:
  """What is wrong between one island and the syncer."""

  def __init__(self) -> None:
    self.cuts = {UP: 0, DOWN: 0}
    self.busy = {UP: 0.0, DOWN: 0.0}  # bulk, until
    self.rates: dict[str, tuple[int, float, str]] = {}  # one in, until, how
    self.lose_broadcasts = 0


class Network:
  """All links. `deliver` and `lost` are the two ends of the world."""

  def __init__(
    self,
    settings: NetworkSettings,
    kernel: Kernel,
    sizes: tuple[int, ...],
    on_fault: Callable[[str], None],
    history: int = 1,
  ):
    self.settings = settings
    self._kernel = kernel
    self._sizes = sizes
    self._history = history  # The differences that the syncer keeps.
    self._shared = {
      way: SharedLink(kernel, settings.syncer_bandwidth)
      for way in (UP, DOWN)
      if settings.syncer_bandwidth
    }
    self._on_fault = on_fault
    self._rng = kernel.stream('network')
    self.links: dict[int, Link] = {}
    self.connections: dict[str, Connection] = {}
    self._made = 0
    self.delivered = {UP: 0.0, DOWN: 0.0}  # Payloads, in float32 values.
    self.to_syncer: Callable[[Connection, m.Message, Any], None]
    self.tell_syncer: Callable[[Connection], None]
    self.on_progress: Callable[[Connection, m.Message], None]
    self.on_undelivered: Callable[[Connection, m.Broadcast], None] | None = None

  def link(self, index: int) -> Link:
    if index not in self.links:
      self.links[index] = Link()
    return self.links[index]

  def uniform(self, most: float) -> float:
    return self._rng.uniform(0.0, most)

  # Connections.

  def connect(self, index: int, island: Any) -> Connection | None:
    """A new connection, or None where a cut is in the way."""
    link = self.link(index)
    if link.cuts[UP] or link.cuts[DOWN]:
      return None
    self._made += 1
    connection = Connection(f'c{self._made}', index, island)
    self.connections[connection.name] = connection
    return connection

  def end(self, connection: Connection) -> None:
    """It is over; each end notices in its own time."""
    if not connection.open:
      return
    connection.open = False
    connection.stalled.clear()
    for queue in connection.queues.values():
      queue.close()
    del self.connections[connection.name]
    notice_s = self.settings.notice_s
    self._kernel.after(
      self.uniform(notice_s), lambda: connection.island.on_lost(connection)
    )
    self._kernel.after(
      self.uniform(notice_s), lambda: self.tell_syncer(connection)
    )

  def of(self, index: int) -> list[Connection]:
    return [x for x in self.connections.values() if x.index == index]

  # Cuts.

  def cut(self, index: int, *ways: str) -> None:
    link = self.link(index)
    for way in ways:
      link.cuts[way] += 1
    if self.settings.streams:
      for connection in self.of(index):
        self._kernel.after(
          self.settings.keepalive_s, lambda c=connection: self._still_cut(c)
        )

  def _still_cut(self, connection: Connection) -> None:
    link = self.link(connection.index)
    if link.cuts[UP] or link.cuts[DOWN]:
      self.end(connection)

  def heal(self, index: int, *ways: str) -> None:
    link = self.link(index)
    for way in ways:
      link.cuts[way] -= 1
    for connection in self.of(index):
      stalled, connection.stalled = connection.stalled, []
      for way, message, value in stalled:
        self.send(connection, way, message, value)

  # Messages.

  def send(
    self, connection: Connection | None, way: str, message: m.Message,
    value: Any,
  ) -> None:  # fmt: skip
    """Put a message on its way; whether it arrives is another matter."""
    if connection is None or not connection.open:
      return
    link = self.links[connection.index]
    if link.cuts[way]:
      if self.settings.streams:
        connection.stalled.append((way, message, value))
      return
    if link.lose_broadcasts and type(message) is m.Broadcast:
      link.lose_broadcasts -= 1
      self._on_fault(plan.LOST_BROADCAST)
      return
    speed = self.settings.speed(connection.index)
    delay = noisy(self._rng, speed.latency_s, self.settings.latency_cv)
    bulk = type(message) in BULK
    if link.rates:
      for kind in self._faults_of(link, bulk):
        if kind == plan.LOSE or kind == 'frame':
          if self.settings.streams or kind == 'frame':
            self.end(connection)
          return
        if kind == 'value':
          value = ('corrupt', value)
        elif kind == plan.DUPLICATE:
          self._travel(connection, way, message, value, 2 * delay, bulk)
        else:
          delay += self.uniform(self.settings.late_s)
    if bulk and (rate := getattr(speed, way) or self.settings.syncer_bandwidth):
      if self.settings.queued and self.settings.streams:
        self._enqueue(connection, way, message, value, delay)
        return
      now = self._kernel.now
      size = (
        self._sizes[message.fragment % len(self._sizes)]  # It may be wrong.
        if hasattr(message, 'fragment')
        else (sum(self._sizes))
      )
      begin = max(now, link.busy[way])
      link.busy[way] = begin + size / rate
      delay += link.busy[way] - now
    self._travel(connection, way, message, value, delay, bulk)

  def _enqueue(
    self, connection: Connection, way: str, message: m.Message, value: object,
    delay: float,
  ) -> None:  # fmt: skip
    link = self.links[connection.index]
    if way not in connection.queues:
      connection.queues[way] = SendQueue(
        self._kernel,
        bandwidth=getattr(self.settings.speed(connection.index), way)
        or self.settings.syncer_bandwidth,
        shared=self._shared.get(way),
        capacity=self.settings.queue_max,
        is_cut=lambda: link.cuts[way] > 0,
        on_progress=lambda moving: self.on_progress(connection, moving),
      )
    connection.queues[way].put(
      Payload(
        message,
        self._size(message),
        priority=int(
          isinstance(message, m.Donation) and not message.without_moments
        ),
        on_sent=lambda: self._travel(
          connection, way, message, value, delay, True
        ),
      )
    )

  def _size(self, message: m.Message) -> float:
    """Returns the size of a payload in float32 values."""
    is_upload = isinstance(message, m.Contribution)
    scale = self.settings.upload_scale if is_upload else self.settings.scale
    return scale * self._own_size(message)

  def _own_size(self, message: m.Message) -> float:
    match message:
      case m.Contribution(fragment=p) if sizes := self.settings.upload_sizes:
        return sizes[message.island % len(sizes)][p % len(self._sizes)]
      case m.Contribution(fragment=p):
        return self._sizes[p % len(self._sizes)] * self.settings.upload_ratio
      case m.Broadcast(fragment=p, version=new):
        count = payload_sizes.differences(message.base, new, self._history)
        if count is None:
          return self._sizes[p] * self.settings.whole_ratio
        return self._sizes[p] * self.settings.download_ratio * count
      case m.AnchorValue(fragment=p) | m.Seed(fragment=p):
        return self._sizes[p]
      case m.Donation(without_moments=True):
        return self.settings.model_state_size
      case _:
        return self.settings.state_ratio * sum(self._sizes)

  def _faults_of(self, link: Link, bulk: bool) -> list[str]:
    """What strikes this message."""
    now, found = self._kernel.now, []
    for kind, (one_in, until, how) in list(link.rates.items()):
      if now >= until:
        del link.rates[kind]
      elif (kind != plan.CORRUPT or bulk) and not self._rng.randrange(one_in):
        self._on_fault(kind)
        found.append(how if kind == plan.CORRUPT else kind)
    return found

  def _travel(
    self, connection: Connection, way: str, message: m.Message, value: Any,
    delay: float, bulk: bool,
  ) -> None:  # fmt: skip
    at = self._kernel.now + delay
    if self.settings.streams:
      channel = (way, bulk)
      at = connection.order[channel] = max(at, connection.order.get(channel, 0))

    self._kernel.at(at, self._arrive, connection, way, message, value)
    is_acknowledged = self.settings.streams and type(message) is m.Broadcast
    if is_acknowledged and self.on_undelivered:
      poll_at = self._kernel.now + progress.EVERY_S
      acknowledged_at = at + self.settings.speed(connection.index).latency_s
      while poll_at < acknowledged_at:
        self._kernel.at(poll_at, self.on_undelivered, connection, message)
        poll_at += progress.EVERY_S

  def _arrive(
    self, connection: Connection, way: str, message: m.Message, value: Any
  ) -> None:
    if not connection.open:
      return
    if type(message) in BULK:
      self.delivered[way] += self._size(message)
    if way == UP:
      self.to_syncer(connection, message, value)
    else:
      connection.island.receive(connection, message, value)
