"""Tunes glibc's allocator for the size of the model.

By default glibc serves blocks of up to 32 MiB from per-thread heaps. Whether it
returns a freed block to the system depends on where in a heap the block lies,
which suits neither large nor small models:

- Fragments of a large model are allocated on one thread and freed on another
  all the time, so a process ends up holding several times the memory it uses.
- A training step on the CPU allocates its temporaries as one block. When that
  block happens to be returned after every step, page faults make the step of a
  small model about half again as long, in some islands and not in others.

With other C libraries these functions do nothing.
"""

import ctypes
import functools
import os
import platform

# Below this many parameters the retained memory is negligible, and reusing it
# is faster than having every step fault in fresh pages.
LARGE_MODEL_PARAMETERS = 20_000_000
_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD = -1, -2, -3  # From malloc.h.
_RETURN_MEMORY = {
  # Just above the size of a transport frame, so that frames are still reused.
  _M_MMAP_THRESHOLD: 5 << 18,
  _M_TRIM_THRESHOLD: 8 << 20,
  _M_TOP_PAD: 128 << 10,  # The default.
}
# gRPC buffers up to 16 MiB for a stream. A syncer would otherwise return those
# buffers to the system, and fault them in again, in every round.
_KEEP_FRAMES = {_M_TRIM_THRESHOLD: 32 << 20, _M_TOP_PAD: 8 << 20}
_REUSE_MEMORY = {
  _M_MMAP_THRESHOLD: 32 << 20,  # The maximum.
  _M_TRIM_THRESHOLD: 128 << 20,
  # glibc unmaps an empty heap of a thread unless the padding is as large.
  _M_TOP_PAD: 64 << 20,
}

_largest_model = 0
_is_syncer = False


@functools.cache
def _glibc() -> ctypes.CDLL | None:
  return ctypes.CDLL(None) if platform.libc_ver()[0] == 'glibc' else None


def configure(parameters: int) -> None:
  """Tunes this process's allocator for the largest model that it has seen.

  If the user has tuned the allocator in the environment, it is left as it is.
  """
  global _largest_model
  _largest_model = max(_largest_model, parameters)
  tunables = os.environ.get('GLIBC_TUNABLES', '')
  is_set = any(
    f'MALLOC_{name.upper()}_' in os.environ or name in tunables
    for name in ('mmap_threshold', 'trim_threshold', 'top_pad')
  )
  if (libc := _glibc()) and not is_set:
    is_large = _largest_model >= LARGE_MODEL_PARAMETERS
    large = _RETURN_MEMORY | (_KEEP_FRAMES if _is_syncer else {})
    for name, value in (large if is_large else _REUSE_MEMORY).items():
      libc.mallopt(name, value)


def serve_islands() -> None:
  """Makes `configure`, past or future, allow for the streams of a syncer."""
  global _is_syncer
  _is_syncer = True
  if _largest_model:
    configure(_largest_model)


def release() -> None:
  """Returns free heap memory, such as a compiler leaves, to the system."""
  if libc := _glibc():
    libc.malloc_trim(0)
