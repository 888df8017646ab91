"""One direction of the syncer's link, which all connections share."""

from collections.abc import Callable
import dataclasses

from diloco_jax.runtimes.virtual.engine.kernel import Kernel

_TOLERANCE_S = 1e-9


@dataclasses.dataclass
class _Transfer:
  left: float
  limit: float  # The rate of the island's own link.
  on_sent: Callable[[], None]
  rate: float = 0.0


class SharedLink:
  """Divides a bandwidth with max-min fairness, as TCP roughly does.

  Sizes count float32 values, and rates count them per second.
  """

  def __init__(self, kernel: Kernel, bandwidth: float) -> None:
    self._kernel = kernel
    self._bandwidth = bandwidth
    self._transfers: list[_Transfer] = []
    self._updated_at = 0.0
    self._changes = 0

  def least_rate(self) -> float:
    """Returns the share of one more transfer, if all could use theirs."""
    return self._bandwidth / (len(self._transfers) + 1)

  def send(
    self, size: float, limit: float, on_sent: Callable[[], None]
  ) -> None:
    """Starts a transfer whose rate is at most `limit`."""
    self._transfers.append(_Transfer(size, limit, on_sent))
    self._update_after(0.0)

  def _update_after(self, delay_s: float) -> None:
    self._changes += 1
    self._kernel.at(self._kernel.now + delay_s, self._update, self._changes)

  def _update(self, changes: int) -> None:
    """Ends the transfers that are complete, and divides the link again."""
    if changes != self._changes:
      return
    elapsed_s = self._kernel.now - self._updated_at
    self._updated_at = self._kernel.now
    transfers = self._transfers
    self._transfers = []
    for transfer in transfers:
      transfer.left -= transfer.rate * elapsed_s
      if transfer.left > transfer.rate * _TOLERANCE_S:
        self._transfers.append(transfer)
      else:
        self._kernel.after(0.0, transfer.on_sent)
    self._transfers.sort(key=lambda x: x.limit)
    free = self._bandwidth
    for k, transfer in enumerate(self._transfers):
      transfer.rate = min(transfer.limit, free / (len(self._transfers) - k))
      free -= transfer.rate
    if self._transfers:
      self._update_after(min(x.left / x.rate for x in self._transfers))
