"""Ends a process safely while its daemon threads may be inside XLA.

Once the interpreter has begun to shut down, it kills a daemon thread that
returns from native code. XLA does not allow that, and the process aborts with
"FATAL: exception not rethrown" instead of its exit code.
"""

import atexit
from collections.abc import Callable
import contextlib
import ctypes
import gc
import logging
import os
import sys
import threading
from typing import NoReturn

from diloco_jax.host import restoring


def _repeat_lost_interrupts() -> None:
  """Python discards a Ctrl-C that arrives in a callback, such as JAX's for GC."""
  report = sys.unraisablehook

  def interrupt() -> None:
    thread = ctypes.c_ulong(threading.main_thread().ident or 0)
    error = ctypes.py_object(KeyboardInterrupt)
    ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, error)

  def hook(lost: 'sys.UnraisableHookArgs') -> None:
    if lost.exc_type is KeyboardInterrupt:
      threading.Timer(
        0.05, interrupt
      ).start()  # This hook would discard it too.
    else:
      report(lost)

  sys.unraisablehook = hook


def run(main: Callable[[], int]) -> NoReturn:
  """Runs a program's `main`, and exits with the code that it returns.

  Call it before JAX is imported. Exit handlers run in reverse order, so those of
  all libraries still run; only the interpreter's own shutdown is left out.
  """
  code = 1

  def exit_before_shutdown() -> None:
    if 'jax' not in sys.modules or threading.active_count() == 1:
      gc.freeze()  # Collecting JAX's objects would take most of a second.
      return
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
      with contextlib.suppress(AttributeError, OSError, ValueError):
        stream.flush()
    os._exit(code)

  atexit.register(exit_before_shutdown)
  _repeat_lost_interrupts()
  restoring.owns_process = True
  try:
    code = main()
  except SystemExit as e:
    code = e.code if isinstance(e.code, int) else int(e.code is not None)
    raise
  except KeyboardInterrupt:
    code = 130  # As a shell reports Ctrl-C.
  sys.exit(code)
