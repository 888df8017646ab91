"""Lengthens inner steps, to emulate a device or to let the merges keep up."""

import time

import jax

from diloco_jax.telemetry import logs

_REPORTED_S = (
  10.0  # The log reports lengthened steps once they have cost this time.
)


class Rhythm:
  """Keeps the time from one step boundary to the next.

  A declared `floor_s` stands for an accelerator on a machine where the islands' work
  would slow each other. Steps then begin at `phase_s` after a multiple of the floor by
  the wall clock, so that islands with different phases take turns on a shared core.

  Attributes:
    speed: Without such a floor, every step takes 1 / speed times as long.
  """

  def __init__(
    self, floor_s: float = 0.0, phase_s: float = 0.0, speed: float = 1.0
  ):
    self._floor_s = floor_s
    self.speed = speed
    self._lengthened_s = 0.0
    if floor_s > 0:
      time.sleep((phase_s - time.time()) % floor_s)
    self._due = time.monotonic() + floor_s

  def finish(self, loss: jax.Array | None) -> None:
    """Waits for the end of a step, which an emulated device computes by itself."""
    if self._floor_s > 0 or self.speed < 1:
      jax.block_until_ready(loss)

  def keep(self, least_s: float = 0.0) -> None:
    """Waits until the next step may begin.

    Args:
      least_s: The floor of this step at full speed, unless one is declared.
    """
    now = time.monotonic()
    if self._floor_s > 0:
      # A step that took longer moves the rhythm; it is not caught up with.
      time.sleep(max(0.0, self._due - now))
      self._due = max(self._due, now) + self._floor_s
      return
    took_s = now - self._due
    if (left_s := max(took_s, least_s) / self.speed - took_s) > 0:
      time.sleep(left_s)
    self._count(max(0.0, least_s - took_s))
    self._due = time.monotonic()

  def _count(self, added_s: float) -> None:
    if self._lengthened_s < _REPORTED_S <= self._lengthened_s + added_s:
      logs.remark(
        'lengthened',
        f'{logs.LENGTHENED}an island has waited {_REPORTED_S:g} s so far for'
        ' late merges; a longer sync.period avoids that',
      )
    self._lengthened_s += added_s
