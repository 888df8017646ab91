"""Makes glibc's allocator return the memory of large arrays to the system.

By default glibc serves blocks of up to 32 MiB from per-thread heaps and keeps
them when they are freed. Fragments are allocated on one thread and freed on
another all the time, so a process ends up holding several times the memory that
it uses. With other C libraries these functions do nothing.
"""

import ctypes
import functools
import os
import platform

# Below this many parameters the retained memory is negligible, and reusing it
# is faster than having every step fault in fresh pages.
LARGE_MODEL_PARAMETERS = 20_000_000
# Just above the size of a transport frame, so that frames are still reused.
_MMAP_THRESHOLD_BYTES = 5 << 18
_TRIM_THRESHOLD_BYTES = 8 << 20
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # From malloc.h.


@functools.cache
def _glibc() -> ctypes.CDLL | None:
  return ctypes.CDLL(None) if platform.libc_ver()[0] == 'glibc' else None


def configure(parameters: int) -> None:
  """Tunes this process's allocator for a model of the given size.

  A threshold that the user has set in the environment is left as it is.
  """
  is_set = 'MALLOC_MMAP_THRESHOLD_' in os.environ or (
    'mmap_threshold' in os.environ.get('GLIBC_TUNABLES', '')
  )
  if parameters < LARGE_MODEL_PARAMETERS or is_set:
    return
  if libc := _glibc():
    libc.mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
    libc.mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)


def release() -> None:
  """Returns free heap memory, such as a compiler leaves, to the system."""
  if libc := _glibc():
    libc.malloc_trim(0)
