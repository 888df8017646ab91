"""Several processes become one island.

`jax.distributed` makes their devices one mesh. It ends with any of them, so an
island that loses a process ends whole, and comes back whole.
"""

import contextlib
import hashlib
from multiprocessing import connection
import os
import queue
import socket
import struct
import sys
import threading
import time
from typing import NamedTuple

import jax
from jax.experimental import multihost_utils
import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island.multihost import group
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.process_table import EXIT_PEER_LOST

ORDERS, ARRAYS = 'orders', 'arrays'  # what a connection is for
ELSEWHERE = '192.0.2.1'  # of no host, see RFC 5737: behind the usual route
ADDRESS_BYTES = 300  # room for HOST:PORT
HELLO_S = 30  # for a connection to say whose it is
LOOK_EVERY_S = 0.1  # who has said so, while others are waited for
# Who has lost another process may be about to end by itself, and say why.
LAST_WORDS_S = 1.0


class Seat(NamedTuple):
  """The place of a process in its island."""

  rank: int
  processes: int
  coordinator: str  # HOST:PORT of process 0; '': the platform tells all


def gather(seat: Seat, token: str) -> group.Peers | group.Link:
  """Meet the other processes; before anything else is done with JAX.

  Args:
    seat: of this process.
    token: of the run: only who knows it is let in.

  Returns:
    The others, for process 0; its link to process 0, for any other one.
  """
  if seat.processes == 1:
    return group.ALONE
  host, _, port = seat.coordinator.rpartition(':')
  if host:
    host = host if seat.rank else _as_others_know(host)
    jax.distributed.initialize(
      f'{host}:{port}',
      seat.processes,
      seat.rank,
      # Else a job scheduler's task would get one device of its host.
      cluster_detection_method='deactivate',
      # JAX knows no token: it listens where it must, and nowhere else.
      coordinator_bind_address=f'{host}:{port}',
    )
  else:
    _find_each_other(seat.processes)
  key = hashlib.sha256(f'island of {token}'.encode()).digest()
  if jax.process_index() == 0:
    host = host or _own_host()
    others = jax.process_count() - 1
    with socket.create_server((host, 0), backlog=2 * others) as server:
      _tell_all(f'{host}:{server.getsockname()[1]}')
      return group.Leader(accept_links(server, key, others), on_lost)
  host, _, port = _tell_all('').rpartition(':')
  return link_to((host, int(port)), key, jax.process_index())


def _as_others_know(host: str) -> str:
  """This host, where its name leads only itself to itself."""
  if host == 'localhost' or host.startswith('127.'):
    return host
  with contextlib.suppress(OSError):
    if socket.gethostbyname(host).startswith('127.'):
      return _own_host()
  return host


def _find_each_other(processes: int) -> None:
  """As the platform knows them. Raises UserError."""
  got = 'nothing that tells them of each other'
  try:
    jax.distributed.initialize()
    got = f'{jax.process_count()} that the platform knows'
  except ValueError:  # it is none of those that JAX can ask
    pass
  if not jax.distributed.is_initialized() or jax.process_count() != processes:
    fix = 'give each --rank and --coordinator, or change mesh.processes'
    expected = f'{processes} processes of this island'
    raise UserError([Problem('mesh.processes', got, expected, fix)])


def _own_host() -> str:
  """The address of this host that others can reach."""
  address = socket.gethostbyname(socket.gethostname())
  if not address.startswith('127.'):
    return address
  # Some systems name themselves so. Nothing is sent: to connect a datagram
  # socket only chooses a route.
  with (
    contextlib.suppress(OSError),  # there is none
    socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe,
  ):
    probe.connect((ELSEWHERE, 9))
    return str(probe.getsockname()[0])
  return address


def _tell_all(text: str) -> str:
  """What process 0 says, at every process."""
  padded = np.frombuffer(text.encode().ljust(ADDRESS_BYTES), np.uint8)
  told = multihost_utils.broadcast_one_to_all(padded)
  return np.asarray(told).tobytes().decode().strip()


def accept_links(
  server: socket.socket, key: bytes, others: int
) -> list[group.Link]:
  """Links to processes 1 to `others`; who does not know the key is sent away.

  Each connection has a thread until it has said who it is, so that one that
  says nothing holds up nobody.
  """
  heard: queue.SimpleQueue[tuple[group.Message, connection.Connection]] = (
    queue.SimpleQueue()
  )
  found: dict[tuple[int, str], connection.Connection] = {}
  wanted = {(k + 1, use) for k in range(others) for use in (ORDERS, ARRAYS)}
  server.settimeout(LOOK_EVERY_S)
  while found.keys() != wanted:
    with contextlib.suppress(TimeoutError):
      caller, _ = server.accept()
      threading.Thread(
        target=_hear, args=(caller, key, heard), name='caller', daemon=True
      ).start()
    while not heard.empty():
      hello, other = heard.get()
      found[hello['process'], hello['use']] = other
  return [
    group.Link(k, found[k, ORDERS], found[k, ARRAYS])
    for k in range(1, others + 1)
  ]


def _hear(caller: socket.socket, key: bytes, heard: queue.SimpleQueue) -> None:
  """Who calls, if it knows the key and says so in time."""
  caller.setblocking(True)
  _limit(caller, HELLO_S)
  other = connection.Connection(caller.detach())
  try:
    # As a `connection.Listener` does, which hears one caller after the other.
    connection.deliver_challenge(other, key)
    connection.answer_challenge(other, key)
    hello = group.receive(other)
    with socket.socket(fileno=os.dup(other.fileno())) as same:
      _limit(same, 0)
  except (connection.AuthenticationError, EOFError, OSError):
    other.close()
  else:
    heard.put((hello, other))


def _limit(caller: socket.socket, seconds: int) -> None:
  """How long a read waits; 0: for ever. The socket stays a blocking one."""
  limit = struct.pack('ll', seconds, 0)
  caller.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)


def link_to(address: tuple[str, int], key: bytes, process: int) -> group.Link:
  """The link of another process to process 0."""
  ends = []
  for use in (ORDERS, ARRAYS):
    end = connection.Client(address, authkey=key)
    group.send(end, {'process': process, 'use': use})
    ends.append(end)
  return group.Link(process, *ends)


def on_lost(process: int) -> None:
  """Another process is gone: what this one waits for will never come."""
  if jax.process_index() == 0:
    time.sleep(LAST_WORDS_S)
  logs.tell(logs.FAILED, f'process {process} of this island has ended')
  end_at_once(EXIT_PEER_LOST)


def end_at_once(code: int) -> None:
  """At a normal exit JAX waits for the others, which may wait for this one."""
  sys.stdout.flush()
  sys.stderr.flush()
  os._exit(code)
