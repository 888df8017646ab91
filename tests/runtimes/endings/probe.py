"""Checks that a call leaves its process as it found it."""

from collections.abc import Iterator
import contextlib
import logging
import os
import pathlib
import re
import signal
import sys
import threading
import time

import jax

# The workers of pools that are created once, and are idle between calls:
# `host.threads.parallel_map` and the readers of `data.token_stream`.
_POOLS = re.compile(r'(piece|data-\w+)_\d+')
# A thread that has been told to end may still be returning.
_GRACE_S = 3.0


def _threads(ignored: str) -> set[threading.Thread]:
  return {
    x
    for x in threading.enumerate()
    # A native thread that has once called Python is listed forever.
    if not isinstance(x, threading._DummyThread)
    and not (_POOLS.fullmatch(x.name) or re.fullmatch(ignored, x.name))
  }


def _descriptors() -> dict[str, str]:
  """Returns the target of each open file descriptor."""
  found = {}
  for link in pathlib.Path('/proc/self/fd').glob('*'):
    with contextlib.suppress(OSError):
      found[link.name] = os.readlink(link)
  return found


def _sockets_and_locks() -> set[str]:
  descriptors = _descriptors()
  found = set()
  for number, target in descriptors.items():
    with contextlib.suppress(OSError):
      if 'lock:' in pathlib.Path('/proc/self/fdinfo', number).read_text():
        found.add(f'lock on {target}')
  for table in pathlib.Path('/proc/self/net').glob('tcp*'):
    for row in map(str.split, table.read_text().splitlines()[1:]):
      if f'socket:[{row[9]}]' in descriptors.values():
        found.add(f'socket from {row[1]} to {row[2]}')
  return found


def _children() -> set[str]:
  found = set()
  for stat in pathlib.Path('/proc').glob('[0-9]*/stat'):
    with contextlib.suppress(OSError):
      if int(stat.read_text().rpartition(')')[2].split()[1]) == os.getpid():
        command = stat.with_name('cmdline').read_text().replace('\0', ' ')
        # Python starts this one once, and keeps it.
        if 'multiprocessing.resource_tracker' not in command:
          found.add(f'process {stat.parent.name}: {command}')
  return found


def _resources(ignored_threads: str) -> set[object]:
  return _threads(ignored_threads) | _sockets_and_locks() | _children()


def _settings() -> dict[str, object]:
  return {
    'SIGTERM': signal.getsignal(signal.SIGTERM),
    'SIGINT': signal.getsignal(signal.SIGINT),
    'signal mask': signal.pthread_sigmask(signal.SIG_BLOCK, ()),
    'switch interval': sys.getswitchinterval(),
    'log handlers': set(logging.getLogger().handlers),
    'log level': logging.getLogger('diloco_jax').level,
    **jax.config.values,
  }


@contextlib.contextmanager
def nothing_left(ignored_threads: str = '') -> Iterator[None]:
  """Fails if the block leaves a resource behind, or changes a setting.

  Resources are threads and, on Linux, TCP sockets, file locks and child
  processes. Put `pytest.raises` inside the block: its traceback keeps garbage
  collection from hiding a leak, as a notebook's last error does.

  Args:
    ignored_threads: A regular expression for the names of the test's threads.
  """
  settings, resources = _settings(), _resources(ignored_threads)
  yield
  now = _settings()
  changed = {k: (x, now[k]) for k, x in settings.items() if now[k] != x}
  deadline = time.monotonic() + _GRACE_S
  # One clean reading decides, because a partner can start threads after it.
  while left := sorted(map(str, _resources(ignored_threads) - resources)):
    if time.monotonic() > deadline:
      break
    time.sleep(0.02)
  assert not (left or changed), f'left behind: {left}; changed: {changed}'
