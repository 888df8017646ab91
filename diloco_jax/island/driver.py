"""Performs an island's actions: arrays and connections.

Encoding and staging finish on a thread of their own, and each ends in an event that
is fed back to the machine. What happens at a step boundary (the StepPlan) is done by
the training thread, in `hook`.
"""

from collections.abc import Callable
import logging
import time
from typing import Any, Protocol

from diloco_jax.host import placing
from diloco_jax.host.clock import Clock
from diloco_jax.host.loop import Worker
from diloco_jax.host.ports import Handles
from diloco_jax.host.ports import outgoing
from diloco_jax.host.ports import received
from diloco_jax.island import inner_state
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.transport import base as transport


class Journal(Protocol):
  """The tape, as this driver needs it."""

  def append(self, kind: str, fields: dict[str, Any]) -> None: ...


class NoJournal:
  """For islands without a run folder."""

  def append(self, kind: str, fields: dict[str, Any]) -> None:
    logging.debug('%s %s', kind, fields)


class IslandDriver:
  """The hands of an island's machine."""

  def __init__(
    self,
    *,
    fragments: Exchange,
    endpoint: transport.Endpoint,
    clock: Clock,
    journal: Journal,
    on_plan: Callable[[a.StepPlan], None],
    on_begin: Callable[[m.Start], None],
    on_seeds: Callable[[], list[transport.Payload]],
    on_donation: Callable[[str, transport.Payload], bool],
    on_failure: Callable[[BaseException], None],
    feed: Callable[[a.Event], None] = lambda event: None,
  ):
    self._fragments = fragments
    self._endpoint = endpoint
    self._clock = clock
    self._journal = journal
    self._on_plan = on_plan
    self._on_begin = on_begin
    self._on_seeds = on_seeds
    self._on_donation = on_donation
    self._handles = Handles()
    # By fragment; None after the first Welcome.
    self._early: dict[tuple[str, int], transport.Delivery] | None = {}
    self._worker = Worker('exchange', on_failure)
    placing.keep_on_host(self._worker)
    self._submit = self._worker.submit
    self.feed = feed

  def poll(self, timeout_s: float) -> list[a.Event]:
    events: list[a.Event] = []
    for item in self._endpoint.receive(timeout_s):
      now = self._clock.now()
      if isinstance(item, transport.PeerUp):
        events.append(a.PeerFound(now, item.peer))
      elif isinstance(item, transport.PeerDown):
        events.append(a.PeerLost(now, item.peer, item.reason))
      elif isinstance(item, transport.TokenRefused):
        # Another run listens at the address now: there is no way back.
        raise ConnectionRefusedError(
          f'the syncer refuses the token: {self._endpoint.trouble}'
        )
      else:
        for x in self._in_order(item):
          event = received(now, x.peer, x.message, x.payload, self._handles)
          if event is not None:
            events.append(event)
    return events

  def _in_order(self, item: transport.Delivery) -> list[transport.Delivery]:
    """Holds back broadcasts that overtake the Welcome on their own stream.

    The state machine would drop them, and ask again only after a timeout.
    """
    early, message = self._early, item.message
    if early is not None and isinstance(message, m.Broadcast):
      early[item.peer, message.fragment] = item
      return []
    if early is not None and isinstance(message, m.Welcome):
      self._early = None
      return [item, *early.values()]
    return [item]

  def wake(self) -> None:
    self._endpoint.wake()

  def perform(self, action: a.Action) -> tuple[a.Event, ...]:
    match action:
      case a.StepPlan():
        self._on_plan(action)
      case a.Send():
        message, payload = outgoing(action, self._handles)
        self._endpoint.send(
          action.peer, message, payload, priority=action.priority
        )
      case a.Encode():
        self._submit(self._encode, action)
      case a.Stage():
        self._submit(self._stage, action, self._handles.get(action.handle))
      case a.DropCapture():
        self._submit(self._fragments.forget, action.capture)
      case a.Release():
        self._handles.release(action.handle)
      case a.Note():
        self._journal.append(action.kind, dict(action.fields))
      case a.Begin():
        self._on_begin(action.start)
      case a.GiveSeeds():
        self._submit(self._give_seeds)
      case a.GiveAnchor():
        self._submit(self._give_anchor, action)
      case a.TakeDonation():
        self._submit(
          self._take_donation, action, self._handles.get(action.handle)
        )
      case a.Stop():
        pass
      case _:
        raise TypeError(f'not an action of an island: {action!r}')
    return ()

  def close(self) -> None:
    self._worker.close()

  def _encode(self, action: a.Encode) -> None:
    began = time.monotonic()
    try:
      payload, healthy = self._fragments.delta(action.capture)
    except KeyError:
      return  # dropped before its turn came
    self.feed(
      a.Encoded(
        now=self._clock.now(),
        fragment=action.fragment,
        capture=action.capture,
        handle=self._handles.add(payload),
        encode_s=time.monotonic() - began,
        healthy=healthy,
      )
    )

  def _stage(self, action: a.Stage, payload: transport.Payload) -> None:
    ok = self._fragments.stage(
      action.fragment,
      action.version,
      action.digest,
      action.mode,
      action.capture,
      payload,
    )
    self.feed(
      a.Staged(
        now=self._clock.now(),
        fragment=action.fragment,
        version=action.version,
        base=action.base,
        capture=action.capture,
        mode=action.mode,
        ok=ok,
      )
    )

  def _give_seeds(self) -> None:
    handles = tuple(self._handles.add(x) for x in self._on_seeds())
    self.feed(a.SeedsReady(self._clock.now(), handles))

  def _give_anchor(self, action: a.GiveAnchor) -> None:
    handle = self._handles.add(self._fragments.anchor(action.fragment))
    self.feed(
      a.AnchorReady(self._clock.now(), action.fragment, action.version, handle)
    )

  def give_inner_state(self, step: int, copied: Callable[[], Host]) -> None:
    """Encode a copy of the inner state, made at the boundary after `step`."""
    self._submit(self._give_inner_state, step, copied)

  def _give_inner_state(self, step: int, copied: Callable[[], Host]) -> None:
    digest, payload = inner_state.to_payload(copied())
    handle = self._handles.add(payload)
    self.feed(a.Donated(self._clock.now(), step, digest, handle))

  def _take_donation(
    self, action: a.TakeDonation, payload: transport.Payload
  ) -> None:
    ok = self._on_donation(action.digest, payload)
    self.feed(a.DonationTaken(self._clock.now(), ok))
