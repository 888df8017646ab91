"""Work that gives way to islands which train on the same cores.

Without it a process that starts, or a merge, keeps the training thread of an
island waiting for turns of several milliseconds each.
"""

from collections.abc import Callable
import concurrent.futures
import contextlib
import os
import sys
import threading

# Added to the niceness: a third of the time of others where a core is wanted by
# both. More would keep an island from coming back on a machine that is full.
NICE = 5


def give_way() -> None:
  """Lower the priority of this thread, and of those that it will start.

  Only Linux has priorities by thread; elsewhere nothing happens.
  """
  if sys.platform == 'linux':
    thread = threading.get_native_id()
    with contextlib.suppress(OSError):  # a sandbox may forbid it
      before = os.getpriority(os.PRIO_PROCESS, thread)
      os.setpriority(os.PRIO_PROCESS, thread, before + NICE)


def aside[T](work: Callable[[], T]) -> T:
  """Do `work` in a thread that gives way, and wait for it.

  So do threads that it starts, as those on which XLA computes an island's steps.
  """
  with concurrent.futures.ThreadPoolExecutor(
    1, 'aside', initializer=give_way
  ) as pool:
    return pool.submit(work).result()
