"""Tells a participant how its training and its connection are doing."""

from collections.abc import Callable
import math
import time

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.telemetry import logs
from diloco_jax.transport import base as transport

PROGRESS_EVERY_S = 10.0
FINAL_IDLE_S = 10.0  # How long to wait for final fragments that do not arrive.


class Complete(transport.Wrapper):
  """An endpoint that can delay the run's end until the final fragments are here."""

  def __init__(self, inner: transport.Endpoint, *, keeps_model: bool) -> None:
    super().__init__(inner)
    self._keeps_model = keeps_model
    self._held: dict[str, tuple[m.Version, ...]] = {}  # These are by peer.
    self._endings: dict[str, tuple[transport.Delivery, m.Finished]] = {}
    self._moved = (-1, 0.0)  # The bytes received at the end, and when.
    self._step_s = 0.0

  def receive(self, timeout_s: float | None) -> list[transport.Incoming]:
    items = super().receive(timeout_s)
    for peer, (item, ending) in list(self._endings.items()):
      pairs = zip(self._held[peer], ending.versions, strict=False)
      missing = sum(held < final for held, final in pairs)
      if missing and self._is_receiving():
        continue
      if missing:
        text = (
          f"this island's model lacks the last merge of {missing} fragments"
        )
        logs.tell(logs.WARNING, text)
        self._keeps_model = False
      del self._endings[peer]
      items.append(item)
    return items

  def _is_receiving(self) -> bool:
    if (count := self.traffic().bulk_in) != self._moved[0]:
      self._moved = count, time.monotonic()
    return time.monotonic() - self._moved[1] < FINAL_IDLE_S + 2 * self._step_s

  def _on_receive(self, item: transport.Incoming) -> transport.Incoming | None:
    if isinstance(item, transport.Delivery) and isinstance(
      item.message, m.Finished
    ):
      waits = self._keeps_model and item.message.reason in tape_reader.DONE
      if waits and item.peer in self._held:
        self._endings[item.peer] = item, item.message
        return None
    return item

  def _on_send(self, peer: str, message: m.Message) -> m.Message:
    if isinstance(message, m.Report) and message.island >= 0:
      self._held[peer] = message.versions
      self._step_s = message.step_time_s or self._step_s
      if self._endings:
        self.wake()
    return message


class Watched(Complete):
  """An endpoint of a process that a user has started by hand."""

  def __init__(
    self,
    inner: transport.Endpoint,
    steps: int,
    on_refused: Callable[[], None] | None,
    *,
    keeps_model: bool = False,
  ) -> None:
    """Wraps an endpoint that is connected.

    Args:
      inner: The endpoint.
      steps: The length of the run, or 0 until the syncer reports it.
      on_refused: Is told in place of the caller that the credential is invalid.
      keeps_model: Whether to delay the end until the final fragments are here.
    """
    super().__init__(inner, keeps_model=keeps_model)
    self._steps, self._global_step = steps, 0
    self._on_refused = on_refused
    self._lost_at: dict[str, float] = {}  # By peer.
    self._has_started = False
    self._is_over = False
    self._shown = (-math.inf, 0)  # When progress was shown, and its tokens.

  @property
  def hears_of_end(self) -> bool:
    """Whether the protocol has told, or will tell, a joined island of the end."""
    return self._has_started and (self._is_over or not self.trouble)

  def _on_receive(self, item: transport.Incoming) -> transport.Incoming | None:
    if isinstance(item, transport.TokenRefused) and self._on_refused:
      self._on_refused()
      return None
    if isinstance(item, transport.PeerDown) and not self._is_over:
      self._lost_at[item.peer] = time.monotonic()
      logs.remark(
        'disconnected', f'lost the syncer ({item.reason}); reconnecting'
      )
    elif isinstance(item, transport.PeerUp) and item.peer in self._lost_at:
      took = logs.duration_text(time.monotonic() - self._lost_at.pop(item.peer))
      logs.remark('reconnected', f'reconnected to the syncer after {took}')
    elif isinstance(item, transport.Delivery):
      message = item.message
      self._global_step = getattr(message, 'global_step', self._global_step)
      self._steps = getattr(message, 'steps', self._steps)
      self._has_started |= isinstance(message, m.Start)
      self._is_over |= isinstance(message, m.Finished)
    return super()._on_receive(item)

  def _on_send(self, peer: str, message: m.Message) -> m.Message:
    if (
      isinstance(message, m.Report)
      and message.loss is not None
      and not self._endings
    ):
      self._show(message)
    return super()._on_send(peer, message)

  def _show(self, report: m.Report) -> None:
    now, (then, tokens) = time.monotonic(), self._shown
    if now - then < PROGRESS_EVERY_S or report.tokens == tokens:
      return
    self._shown = now, report.tokens
    parts = [
      f'global step {self._global_step}'
      + f'/{self._steps}' * bool(self._steps),
      f'own step {report.step}',
      f'training loss {report.loss:.4f}',
    ]
    if rate := (report.tokens - tokens) / (now - then):
      parts.append(f'{logs.count_text(rate)} tokens/s')
    logs.tell('progress', ' | '.join(parts))
