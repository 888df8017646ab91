"""Ends all processes of a program with exit code 130 if one is interrupted.

While they train, the processes agree on a signal before each step. During the
start, or after a second signal, the others may be anywhere. So each has a thread
that waits for the news, on links that nothing else uses.
"""

from collections.abc import Iterator, Sequence
import contextlib
from multiprocessing import connection
import signal
import threading
import time

import jax

from diloco_jax.island.multihost import group
from diloco_jax.roles import multihost
from diloco_jax.roles import process
from diloco_jax.runtimes.one_program import hosts as hosts_lib
from diloco_jax.telemetry import logs

_EXIT_CODE = 130
_SIGNALS = signal.SIGTERM, signal.SIGINT
# A process that compiles, or waits in a collective, may not notice a signal. It
# must end before JAX aborts it for a lost peer, which takes 100 s.
_GRACE_S = 60.0
_NEWS_S = 1.0  # An error that a peer's end has caused may come before the news.


class _Watcher:
  """Interrupts the main thread when another process reports an interrupt."""

  def __init__(self, links: Sequence[group.Link]):
    self._ends = [x.orders for x in links]
    self._links = links
    self._is_ending = False
    self.has_news = threading.Event()
    for number in _SIGNALS:
      signal.signal(number, self._interrupt)
    threading.Thread(target=self._watch, name='interrupts', daemon=True).start()

  def _interrupt(self, *_: object) -> None:
    self._is_ending = True  # News must not interrupt the cleaning up.
    raise KeyboardInterrupt

  def _watch(self) -> None:
    ready = connection.wait(self._ends)
    if not any(_has_message(x) for x in self._ends if x in ready):
      return  # A process has ended for another reason.
    self.has_news.set()
    if not self._is_ending:
      self._report()
      main = threading.main_thread().ident
      assert main is not None
      signal.pthread_kill(main, signal.SIGTERM)
    time.sleep(_GRACE_S)
    multihost.end_at_once(_EXIT_CODE)

  def _report(self) -> None:
    for end in self._ends:
      with contextlib.suppress(OSError):
        end.send_bytes(b'')

  def end(self, hosts: hosts_lib.Hosts) -> None:
    """Ends this process. The first is last, or JAX would abort the others."""
    self._is_ending = True
    for number in _SIGNALS:
      signal.signal(number, signal.SIG_IGN)
    self._report()
    hosts.close()
    logs.remark('ended', 'interrupted; the same command starts the run again')
    if jax.process_index() == 0:
      deadline = time.monotonic() + _GRACE_S
      for (
        link
      ) in self._links:  # It becomes readable when the process has ended.
        link.arrays.poll(max(0, deadline - time.monotonic()))
    multihost.end_at_once(_EXIT_CODE)


def _has_message(end: connection.Connection) -> bool:
  try:
    end.recv_bytes()
  except (EOFError, OSError):
    return False
  return True


@contextlib.contextmanager
def joined(seat: multihost.Seat) -> Iterator[hosts_lib.Hosts]:
  """Meets the other processes, and makes SIGTERM and Ctrl-C end them all."""
  # JAX would otherwise keep SIGTERM for Orbax.
  jax.config.update('jax_enable_preemption_service', False)
  early: list[str] = []
  signal.signal(signal.SIGTERM, process.interrupt)
  with process.catching_signals(early.append):
    host = hosts_lib.meet(seat)
    hosts = hosts_lib.Hosts(hosts_lib.connect(host))
    links = hosts_lib.connect(host)
  watcher = None
  try:
    watcher = _Watcher(links) if links else None
    if early:
      raise KeyboardInterrupt
    yield hosts
  except KeyboardInterrupt:
    if watcher:
      watcher.end(hosts)
    raise
  except Exception:
    if watcher and watcher.has_news.wait(_NEWS_S):
      watcher.end(hosts)
    raise
  finally:
    hosts.close()
