"""The probe finds what stays, and not what a partner starts and ends."""

import contextlib
import itertools
import socket
import subprocess
import sys
import threading

import pytest

from tests.runtimes.endings import probe

pytestmark = pytest.mark.skipif(
  sys.platform != 'linux', reason='It reads /proc.'
)


@contextlib.contextmanager
def _thread():
  end = threading.Event()
  thread = threading.Thread(target=end.wait, name='array_0')
  thread.start()
  try:
    yield
  finally:
    end.set()
    thread.join()


def _socket():
  return socket.create_server(('127.0.0.1', 0))


def _child():
  return subprocess.Popen(['cat'], stdin=subprocess.PIPE)


@pytest.mark.parametrize(
  ('start', 'named'),
  [(_thread, 'array_0'), (_socket, 'socket from'), (_child, 'process')],
)
def test_a_resource_that_stays_is_named(start, named, monkeypatch):
  monkeypatch.setattr(probe, '_GRACE_S', 0.05)
  with (
    contextlib.ExitStack() as ending,
    pytest.raises(AssertionError, match=f'left behind: .*{named}'),
    probe.nothing_left(),
  ):
    ending.enter_context(start())


@pytest.mark.parametrize('reading', [1, 2, 3])
def test_a_partners_brief_thread_is_no_leak(reading, monkeypatch):
  """A syncer beside the role writes a snapshot during one of the readings."""
  read, readings = probe._resources, itertools.count()

  def resources(ignored):
    with _thread() if next(readings) == reading else contextlib.nullcontext():
      return read(ignored)

  monkeypatch.setattr(probe, '_resources', resources)
  with probe.nothing_left():
    pass
  assert next(readings) >= 2
