"""How the process of any role handles signals, logs and reports errors."""

from collections.abc import Callable, Iterable, Iterator
import contextlib
import os
import signal
import sys
import threading
import time
import traceback
from typing import Any

from diloco_jax import errors
from diloco_jax.protocol.settings import INTERRUPTED
from diloco_jax.protocol.settings import TERMINATED
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import process_table

LOST_FIRST_S = 2.0  # more than `multihost.LAST_WORDS_S`
# A launcher passes on what its whole group may have got already, as from Slurm:
# that is still one signal.
SAME_SIGNAL_S = 1.0
_STOPPING = (signal.SIGTERM, signal.SIGINT)

received: list[int] = []  # The signals that have asked this process to stop.


def is_stopping() -> bool:
  return bool(received)


def interrupt(number: int, frame: object) -> None:
  """A signal handler that acts like Ctrl-C, and remembers the signal."""
  del frame
  received.append(number)
  raise KeyboardInterrupt


def on_signals(stop: Callable[[str], None]) -> None:
  """SIGTERM and SIGINT stop politely, a second signal at once."""
  asked: list[float] = []

  def on_term(number: int, frame: Any) -> None:
    del frame
    received.append(number)
    now = time.monotonic()
    if not asked:
      asked.append(now)
      stop(INTERRUPTED if number == signal.SIGINT else TERMINATED)
    elif now - asked[0] > SAME_SIGNAL_S:
      os._exit(process_table.EXIT_AT_ONCE)  # the second signal means now

  signal.signal(signal.SIGTERM, on_term)
  signal.signal(signal.SIGINT, on_term)
  # A process inherits blocked signals, and Ray's workers block SIGINT.
  signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM, signal.SIGINT})


def unclaimed() -> list[int]:
  """Returns those of SIGTERM and SIGINT that the caller does not handle itself."""
  defaults = signal.SIG_DFL, signal.default_int_handler, interrupt
  return [x for x in _STOPPING if signal.getsignal(x) in defaults]


@contextlib.contextmanager
def _handling(
  numbers: Iterable[int], handler: Callable[[int, object], None]
) -> Iterator[None]:
  with contextlib.ExitStack() as undoing:
    if threading.current_thread() is threading.main_thread():
      for number in numbers:
        before = signal.signal(number, handler) or signal.SIG_DFL
        undoing.callback(signal.signal, number, before)
    yield


@contextlib.contextmanager
def interrupted_by_sigterm() -> Iterator[None]:
  """Makes SIGTERM act like Ctrl-C, unless the caller handles it."""
  with _handling({signal.SIGTERM}.intersection(unclaimed()), interrupt):
    yield


@contextlib.contextmanager
def catching_signals(
  stop: Callable[[str], None], numbers: Iterable[int] = _STOPPING
) -> Iterator[None]:
  """Turns the first signal into a call of `stop`; a second one interrupts."""
  asked: list[float] = []

  def on_signal(number: int, _: object) -> None:
    received.append(number)
    asked.append(time.monotonic())
    if asked[-1] - asked[0] > SAME_SIGNAL_S:
      raise KeyboardInterrupt
    stop(INTERRUPTED if number == signal.SIGINT else TERMINATED)

  with _handling(numbers, on_signal):
    yield


def choose_log(run: Any, role: str, index: int) -> None:
  """This process writes its log as the run's configuration has it."""
  if run.metrics.log_format == 'json':
    logs.begin_json(role, index)


def told(error: Exception) -> int:
  """Say what went wrong; returns the exit code."""
  if isinstance(error, errors.UserError):
    for problem in error.problems:
      logs.tell(logs.FAILED, str(problem))
    return errors.UserError.EXIT_CODE
  trace = ''.join(traceback.format_exception(error))
  if not logs.is_json():
    print(trace, file=sys.stderr, end='')  # noqa: T201
  # The launcher tells the last line, so that is what went wrong first.
  cause: BaseException = error
  while cause.__cause__ is not None:
    cause = cause.__cause__
  first = f'{type(cause).__name__}: {cause}'.splitlines()[0]
  logs.tell(logs.FAILED, first, {'trace': trace})
  return 1


@contextlib.contextmanager
def ending_at_once() -> Iterator[None]:
  """Where one process of an island fails in here, it ends without waiting.

  At a normal exit JAX waits for the others, and they may wait for this one.
  """
  try:
    yield
  except Exception as e:
    jax = sys.modules.get('jax')
    if jax is None or not jax.distributed.is_initialized():
      raise
    code = told(e)
    sys.stdout.flush()
    sys.stderr.flush()
    if not isinstance(e, errors.UserError):
      # It may fail because another one is gone: `multihost.on_lost` ends it then.
      time.sleep(LOST_FIRST_S)
    os._exit(code)
