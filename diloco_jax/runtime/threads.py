"""Spreads work that releases the GIL over the cores of this process."""

from collections.abc import Callable, Sequence
from concurrent import futures
import functools
from typing import TypeVar

from diloco_jax.runtime import cgroups
from diloco_jax.runtime import placing

T = TypeVar('T')
R = TypeVar('R')


@functools.cache
def _pool() -> futures.ThreadPoolExecutor:
  return futures.ThreadPoolExecutor(cgroups.cores(), 'piece')


def parallel_map(work: Callable[[T], R], items: Sequence[T]) -> list[R]:
  """Returns the results in order. `work` must not call this function itself."""

  def on_host(item: T) -> R:
    with placing.on_host():
      return work(item)

  if len(items) < 2:
    return [work(x) for x in items]
  return list(_pool().map(on_host, items))
