"""The memory of this machine or container."""

import psutil

from diloco_jax.host import cgroups


def available_bytes() -> int:
  """Returns the memory that this machine or container can still give."""
  free = [max(0, limit - used) for limit, used in cgroups.memory()]
  return min([int(psutil.virtual_memory().available), *free])


def spare_bytes() -> int:
  """Returns the most that a copy for a checkpoint may take."""
  return available_bytes() // 2


def total_bytes() -> int:
  """Returns the most that any process could get here, including swap."""
  limits = [limit for limit, _ in cgroups.memory()]
  swap: int = psutil.swap_memory().total
  return min([int(psutil.virtual_memory().total), *limits]) + swap
