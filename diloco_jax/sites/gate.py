"""Handles what participants send before the syncer's state machine sees it."""

from collections.abc import Callable
import dataclasses
import pathlib

from diloco_jax.host.clock import Clock
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.run_dir import RunDir
from diloco_jax.sites import reported_metrics
from diloco_jax.sites import restoring
from diloco_jax.sites import supplies
from diloco_jax.sites import versions
from diloco_jax.telemetry import participants
from diloco_jax.transport import base as transport
from diloco_jax.transport import grpc_server


class Gate(transport.Wrapper):
  """A syncer's endpoint that keeps each invited participant to its island."""

  _state: Callable[[], s.SyncerState]

  def __init__(
    self,
    inner: transport.Endpoint,
    workdir: pathlib.Path,
    clock: Clock,
  ) -> None:
    super().__init__(inner)
    self._workdir = workdir
    self._clock = clock
    self._supplier = supplies.Supplier(RunDir(workdir).provenance)
    self._evaluators: dict[int, int | None] = {}  # The holder of each.
    self._given: set[int] = set()  # Islands that the state does not show yet.
    self._metrics: dict[int, reported_metrics.ReportedMetrics] = {}

  def open(self, state: Callable[[], s.SyncerState]) -> None:
    """Must be called before the syncer runs."""
    self._state = state
    self._lost = restoring.LostMerges(state())

  def receive(self, timeout_s: float | None) -> list[transport.Incoming]:
    self._given.clear()
    return super().receive(timeout_s)

  def _on_receive(self, item: transport.Incoming) -> transport.Incoming | None:
    if not isinstance(item, transport.Delivery):
      return item
    if not isinstance(item.message, m.Hello):
      return item if self._passes(item.peer, item.message) else None
    if (hello := self._placed(item.peer, item.message)) is None:
      return None
    self._given.add(hello.island)
    self._lost.on_versions(hello.versions)
    return item._replace(message=hello)

  def _passes(self, peer: str, message: m.Message) -> bool:
    if isinstance(message, m.AskConfig):
      return not self._answers(peer, dict(message.given))
    holder, island = grpc_server.holder_of(peer), getattr(message, 'island', 0)
    if island < 0 and isinstance(message, m.Report | m.Leave):
      return self._evaluators.get(island, holder) == holder
    if holder not in (None, island):
      return False
    if isinstance(message, m.Report):
      self._on_report(message)
    return True

  def _answers(self, peer: str, given: dict[str, str]) -> bool:
    if versions.KEY not in given:
      detail = versions.mismatch(versions.UNNAMED, versions.own())
      self.send(peer, m.Refusal('version', detail))
    elif (request := given.get(supplies.KEY)) is not None:
      answer = m.RunConfig(self._supplier.answer(request), request[:1000])
      self._inner.send(peer, answer)
    else:
      return False
    return True

  def _placed(self, peer: str, hello: m.Hello) -> m.Hello | None:
    """Returns the request with the island that its sender may have."""
    if hello.role != m.ISLAND:
      return hello
    if (holder := grpc_server.holder_of(peer)) is not None:
      if hello.island in (-1, holder):
        return dataclasses.replace(hello, island=holder)
      self.send(peer, m.Refusal('index', f'you are invited as island {holder}'))
      return None
    state, invited = self._state(), participants.names(self._workdir)
    is_known = any(x.nonce == hello.nonce for x in state.islands.values())
    if hello.island >= 0 or not invited or is_known:
      return hello
    if self._given:
      return None  # It asks again.
    for k in range(state.settings.indices):
      known = state.islands.get(k)
      if k not in invited and (not known or known.status in (s.LEFT, s.LAPSED)):
        return dataclasses.replace(hello, island=k)
    detail = 'all islands are taken or invited; raise sync.islands_max'
    self.send(peer, m.Refusal('full', detail))
    return None

  def _on_report(self, report: m.Report) -> None:
    self._lost.on_versions(report.versions)
    state, k = self._state(), report.island
    if state.settings.shard or k not in state.islands:
      return
    if report.incarnation == state.islands[k].incarnation:
      if k not in self._metrics:
        self._metrics[k] = reported_metrics.ReportedMetrics(self._workdir, k)
      self._metrics[k].add(self._clock.now(), report)

  def _on_send(self, peer: str, message: m.Message) -> m.Message:
    if isinstance(message, m.Welcome) and message.island < 0:
      self._evaluators[message.island] = grpc_server.holder_of(peer)
    elif isinstance(message, m.RunConfig):
      message = dataclasses.replace(
        message, config_json=versions.named(message.config_json)
      )
    return message

  def close(self) -> None:
    while self._metrics:
      self._metrics.popitem()[1].close()
    self._inner.close()
