"""The limits that a container or a job scheduler puts on this process."""

from collections.abc import Iterator
import contextlib
import math
import os
import pathlib

_ROOT = pathlib.Path('/sys/fs/cgroup')
_MEMBERSHIP = pathlib.Path('/proc/self/cgroup')


def _words(folder: pathlib.Path, *names: str) -> list[str]:
  """Returns the words of those of the files that exist."""
  found = []
  for name in names:
    with contextlib.suppress(OSError):
      found += (folder / name).read_text('utf-8').split()
  return found


def _groups(controller: str) -> Iterator[pathlib.Path]:
  """Yields this process's group and all above it, in cgroups v1 or v2."""
  for line in _words(_MEMBERSHIP.parent, _MEMBERSHIP.name):
    controllers, _, path = line.partition(':')[2].partition(':')
    if not controllers or controller in controllers.split(','):
      own = pathlib.PurePath(path.lstrip('/'))
      yield from (_ROOT / controllers / x for x in (own, *own.parents))


def memory() -> Iterator[tuple[int, int]]:
  """Yields each limit in bytes, and its usage without the page cache."""
  for group in _groups('memory'):
    limit = _words(group, 'memory.max', 'memory.limit_in_bytes')
    if limit and limit[0].isdecimal():
      used = sum(
        map(int, _words(group, 'memory.current', 'memory.usage_in_bytes'))
      )
      words = _words(group, 'memory.stat')
      stat = dict(zip(words[::2], words[1::2], strict=False))
      for kind in ('active_file', 'inactive_file'):
        used -= int(stat.get(f'total_{kind}', stat.get(kind, 0)))
      yield int(limit[0]), max(0, used)


def cores() -> int:
  """Returns the CPU cores that the affinity and the quotas allow."""
  count = os.cpu_count() or 1
  if hasattr(os, 'sched_getaffinity'):
    count = len(os.sched_getaffinity(0))
  for group in _groups('cpu'):
    quota = _words(group, 'cpu.max', 'cpu.cfs_quota_us', 'cpu.cfs_period_us')
    if len(quota) == 2 and quota[0].isdecimal():
      count = min(count, math.ceil(int(quota[0]) / int(quota[1])))
  return count
