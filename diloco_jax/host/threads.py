"""Shares the cores of this process, and its GIL, among threads."""

from collections.abc import Callable, Sequence
from concurrent import futures
import functools
import sys

import jax

from diloco_jax.host import cgroups
from diloco_jax.host import inherited
from diloco_jax.host import placing

_SWITCH_PER_PEER_S = 0.0005
_SWITCH_MAX_S = 0.05


@functools.cache
def _pool() -> futures.ThreadPoolExecutor:
  return futures.ThreadPoolExecutor(cgroups.cores(), 'piece')


def parallel_map[T, R](
  work: Callable[[T], R], items: Sequence[T], batch: int = 1
) -> list[R]:
  """Returns the results in order. `work` must not call this function itself.

  Args:
    work: A function that releases the GIL for most of its time.
    items: Its arguments.
    batch: How many items are worth the cost of waking a thread.
  """

  def on_host(begin: int) -> list[R]:
    with placing.on_host():
      return [work(x) for x in items[begin : begin + batch]]

  if len(items) <= batch:
    return [work(x) for x in items]
  batches = _pool().map(inherited.bound(on_host), range(0, len(items), batch))
  return [result for results in batches for result in results]


def serve_peers(peers: int) -> None:
  """Avoids needless switches between the threads of a syncer's own process.

  Every thread that waits for the GIL wakes up once in each switch interval, and a
  connection has four threads, so the interval grows with their number. Programs
  run on the thread that calls them, unless JAX has already started its backend.
  """
  jax.config.update('jax_cpu_enable_async_dispatch', False)
  wanted = min(_SWITCH_MAX_S, peers * _SWITCH_PER_PEER_S)
  sys.setswitchinterval(max(wanted, sys.getswitchinterval()))
