"""Gives a caller back the state of its process that a run has changed.

Signal handlers belong to the main thread, and each call restores its own. The
other state is shared by calls that overlap in threads, so the first call saves
it and the last one restores it.
"""

from collections.abc import Iterator
import contextlib
import logging
import signal
import sys
import threading

_SIGNALS = (signal.SIGTERM, signal.SIGINT)
# JAX reads these only while it starts, so a running backend is not affected.
_SETTINGS = (
  'jax_platforms',
  'jax_cpu_enable_async_dispatch',
  'jax_check_proxy_envs',
)
# `jax.distributed` outlives a call, and its processes still depend on these. The
# package only turns them off, so any other value is the user's.
_DISTRIBUTED_SETTINGS = (
  'jax_enable_preemption_service',
  'jax_traceback_in_locations_limit',
)

_lock = threading.Lock()
_calls: list[contextlib.ExitStack] = []  # All hold the first one's stack.
# A command sets this, so that its handlers also get a signal during its exit.
owns_process = False


@contextlib.contextmanager
def _signals() -> Iterator[None]:
  handlers = {x: signal.getsignal(x) for x in _SIGNALS}
  blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
  try:
    yield
  finally:
    signal.pthread_sigmask(signal.SIG_BLOCK, blocked.intersection(_SIGNALS))
    if threading.current_thread() is threading.main_thread():
      for number, handler in handlers.items():
        # Setting it needlessly would replace a handler of native code.
        if signal.getsignal(number) != handler:
          signal.signal(number, handler or signal.SIG_DFL)


@contextlib.contextmanager
def _shared_state() -> Iterator[None]:
  import jax

  settings, interval = jax.config.values, sys.getswitchinterval()
  root, logger = logging.getLogger(), logging.getLogger('diloco_jax')
  handlers, level = list(root.handlers), logger.level
  yield
  turned_off = [x for x in _DISTRIBUTED_SETTINGS if not jax.config.values[x]]
  is_distributed = jax.distributed.is_initialized()
  for name in *_SETTINGS, *(() if is_distributed else turned_off):
    jax.config.update(name, settings[name])
  # Python truncates the interval to microseconds, which could lose one.
  sys.setswitchinterval(interval + 1e-7)
  for added in set(root.handlers).difference(handlers):
    if type(added).__module__ == 'diloco_jax.telemetry.logs':
      root.removeHandler(added)
      logger.setLevel(level)
      for replaced in handlers:
        root.addHandler(replaced)


@contextlib.contextmanager
def restoring() -> Iterator[None]:
  """Undoes what the package changes in the process. It is also a decorator.

  That is the handlers and the mask of SIGTERM and SIGINT, the switch interval,
  the JSON log mode and some of JAX's settings, but not its compilation cache.
  """
  if owns_process:
    yield
    return
  with _lock:
    stack = _calls[0] if _calls else contextlib.ExitStack()
    if not _calls:
      stack.enter_context(_shared_state())
    _calls.append(stack)
  try:
    with _signals():
      yield
  finally:
    with _lock:
      _calls.pop()
      if not _calls:
        stack.close()
