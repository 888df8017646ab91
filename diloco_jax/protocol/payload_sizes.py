"""Decisions that follow from the sizes of payloads, shared by all runtimes."""

import math

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import Settings

HISTORY_MAX = 128  # Differences per fragment, however small they are.
STATE_PERIODS = 2  # A peer's state may delay an island by this many periods.


def history_length(ratio: float) -> int:
  """Returns how many differences are still smaller than the whole fragment.

  Args:
    ratio: The size of one difference relative to the whole fragment.
  """
  if ratio * HISTORY_MAX < 1:
    return HISTORY_MAX
  return max(1, math.ceil(1 / ratio) - 1)


def differences(
  base: m.Version | None, version: m.Version, kept: int
) -> int | None:
  """Returns how many of the last `kept` differences lead from base to version.

  The result is None if they do not suffice, so that the whole fragment is sent.
  """
  if base is None or base.incarnation != version.incarnation:
    return None
  missed = version.merges - base.merges
  return missed if 0 <= missed <= kept else None


def state_priority(
  settings: Settings, size: m.StateSize | None, without_moments: bool
) -> int:
  """Returns the transport priority of a peer's state.

  Only a small state goes first. It may have to pass an abandoned complete one.
  """
  is_small = size is not None and size.essential <= max(settings.sizes)
  return 0 if without_moments and is_small else 1
