"""Describes how far a joining island's download of the model is."""

from collections.abc import Sequence

from diloco_jax.protocol.island import state as i
from diloco_jax.telemetry import logs


class DownloadProgress:
  """Estimates the remaining time from the bytes that have arrived."""

  def __init__(self, fragment_bytes: Sequence[int]) -> None:
    self._sizes = fragment_bytes
    self._first: tuple[int, float] | None = None  # Received bytes, and when.

  def describe(self, held: Sequence[i.Held], received: int, now: float) -> str:
    """Returns the progress, or '' once the island has the model.

    Args:
      held: The island's fragments.
      received: The bytes of all payloads so far.
      now: The time in seconds.
    """
    first_received, began_at = self._first = self._first or (received, now)
    is_there = [x.anchor is not None and x.anchor >= x.announced for x in held]
    if all(is_there):
      return ''
    if received == first_received:
      return 'the model to arrive'
    total = float(sum(self._sizes))
    done = sum(x for x, y in zip(self._sizes, is_there, strict=True) if y)
    if done:  # Differences from a checkpoint are smaller than the fragments.
      total *= min(1.0, received / done)
    rate = (received - first_received) / (now - began_at)
    left_s = max(0.0, total - received) / rate
    return (
      f'the model to arrive: {sum(is_there)} of {len(held)} fragments,'
      f' {received / 1e6:,.0f} MB at {8e-6 * rate:,.1f} Mbit/s,'
      f' about {logs.duration_text(left_s)} left'
    )
