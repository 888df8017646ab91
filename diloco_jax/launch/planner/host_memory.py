"""The memory of this machine or container."""

import pathlib

import psutil

_CGROUP_LIMITS = (
  pathlib.Path('/sys/fs/cgroup/memory.max'),
  pathlib.Path('/sys/fs/cgroup/memory/memory.limit_in_bytes'),
)


def _within_cgroup(size: int) -> int:
  limits = [int(size)]
  for path in _CGROUP_LIMITS:
    try:
      limits.append(int(path.read_text(encoding='ascii')))
    except (OSError, ValueError):
      continue  # There is no such controller, or its limit is "max".
  return min(limits)


def available_bytes() -> int:
  """Returns the memory that this machine or container can still give."""
  return _within_cgroup(psutil.virtual_memory().available)


def total_bytes() -> int:
  """Returns the most that any process could get here, including swap."""
  swap: int = psutil.swap_memory().total
  return _within_cgroup(psutil.virtual_memory().total) + swap
