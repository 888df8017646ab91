"""Selects BBR for the transport's TCP connections.

CUBIC takes every lost packet for congestion, and so leaves most of a long,
lossy link idle. gRPC has no option for this, so its sockets are found by port.
"""

import collections
import contextlib
import ipaddress
import logging
import socket

import psutil

_SAMPLES, _BUSY_MIN = 60, 45
ADVICE = (
  'the link limits this run, and BBR congestion control is not permitted here. '
  'If the link loses packets, run `sudo modprobe tcp_bbr && sudo sysctl -w '
  'net.ipv4.tcp_allowed_congestion_control="reno cubic bbr"` on the host, '
  'outside any container, and restart'
)


def _is_loopback(host: str) -> bool:
  return ipaddress.ip_address(host.removeprefix('::ffff:')).is_loopback


class Control:
  """The congestion control of one endpoint."""

  def __init__(self) -> None:
    self._owes_advice = False
    self._busy = collections.deque[bool](maxlen=_SAMPLES)

  def select(self, address: str, *, is_server: bool) -> None:
    """Switches this process's connections at, or to, the address's port."""
    host, _, port = address.rstrip('/').rpartition(':')
    if host == '127.0.0.1' or not hasattr(socket, 'TCP_CONGESTION'):
      return
    with contextlib.suppress(psutil.Error, OSError):
      process = psutil.Process()
      # The method has been renamed in psutil 6.
      connections = (
        getattr(process, 'net_connections', None) or process.connections
      )
      for x in connections('tcp'):
        if not x.raddr or _is_loopback(x.raddr.ip):
          continue
        if str((x.laddr if is_server else x.raddr).port) == port:
          self._switch(x.fd, x.family)

  def _switch(self, descriptor: int, family: int) -> None:
    try:
      with socket.fromfd(descriptor, family, socket.SOCK_STREAM) as copy:
        copy.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b'bbr')
    except (PermissionError, FileNotFoundError):
      self._owes_advice = True
    except OSError:
      pass  # The connection has just been closed.

  def observe(self, is_busy: bool) -> None:
    """Takes a regular sample of whether fragments are waiting to be sent."""
    self._busy.append(is_busy)
    if self._owes_advice and sum(self._busy) >= _BUSY_MIN:
      self._owes_advice = False
      logging.warning(ADVICE)
