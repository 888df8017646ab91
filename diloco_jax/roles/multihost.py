"""Several processes become one island.

`jax.distributed` makes their devices one mesh. It ends with any of them, so an
island that loses a process ends whole, and comes back whole.
"""

from collections.abc import Callable, Iterator
import contextlib
import hashlib
import ipaddress
from multiprocessing import connection
import os
import queue
import secrets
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
from diloco_jax.host import accelerators
from diloco_jax.host import heartbeat
from diloco_jax.host import host_memory
from diloco_jax.host import sockets
from diloco_jax.island.multihost import group
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.process_table import EXIT_PEER_LOST
from diloco_jax.training import platforms

ORDERS, ARRAYS = 'orders', 'arrays'  # what a connection is for
ELSEWHERE = '192.0.2.1'  # of no host, see RFC 5737: behind the usual route
_ELSEWHERE_IPV6 = '2001:db8::1'  # Likewise, see RFC 3849.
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


def initialize(seat: Seat) -> str:
  """Starts `jax.distributed`, and returns the coordinator's host or ''."""
  host, port = _split(seat.coordinator)
  if host and not seat.rank:
    host = as_others_know(host)
  # Several processes can copy a checkpoint only to pinned memory.
  host_gib = host_memory.total_bytes() >> 30
  os.environ.setdefault(accelerators.PINNED_VARIABLE, str(2 * host_gib))
  with _without_proxy(), accelerators.most_memory():
    if host:
      jax.distributed.initialize(
        _join(host, port),
        seat.processes,
        seat.rank,
        # Else a job scheduler's task would get one device of its host.
        cluster_detection_method='deactivate',
        # JAX knows no token: it listens where it must, and nowhere else.
        coordinator_bind_address=_join(host, port),
      )
    else:
      _find_each_other(seat.processes)
    platforms.require()
    _compile_identical_programs()
  return host


def gather(seat: Seat, token: str) -> group.Peers | group.Link:
  """Meet the other processes; before anything else is done with JAX.

  Args:
    seat: of this process.
    token: of the run: only who knows it is let in.

  Returns:
    The others, for process 0; its link to process 0, for any other one.
  """
  if seat.processes == 1:
    platforms.require()
    return group.ALONE
  return link(meet(seat), token, on_lost)


def meet(seat: Seat) -> str:
  """Starts `jax.distributed`, and returns the host on which process 0 listens."""
  wait = logs.Wait()
  with heartbeat.repeated(
    lambda: wait.explain("this island's other processes"), 1.0
  ):
    host = initialize(seat)
  if jax.process_index() == 0:
    if not host:
      host = _own_host()
    elif seat.rank:
      # A TPU numbers its processes by their chips, whatever their ranks are.
      host = _address_towards(host)
  return host


def meet_running() -> str:
  """Like `meet`, if `jax.distributed` is running already."""
  _compile_identical_programs()
  name = hashlib.sha256(socket.gethostname().encode()).digest()
  names = multihost_utils.process_allgather(np.frombuffer(name, np.uint8))
  return '127.0.0.1' if (names == names[0]).all() else _own_host()


def link(
  host: str, token: str, on_lost: Callable[[int], None]
) -> group.Peers | group.Link:
  """Returns the same as `gather`, once the processes have met."""
  links = connect(host, token)
  return links[0] if jax.process_index() else group.Peers(links, on_lost)


def connect(host: str, token: str | None = None) -> list[group.Link]:
  """Links process 0 with each other one. By default, it makes up the token."""
  if token is None:
    token = _tell_all(secrets.token_hex())
  key = hashlib.sha256(f'island of {token}'.encode()).digest()
  if jax.process_index() == 0:
    others = jax.process_count() - 1
    with sockets.listen(host, backlog=2 * others) as server:
      _tell_all(_join(host, str(server.getsockname()[1])))
      return accept_links(server, key, others)
  host, port = _split(_tell_all(''))
  return [link_to((host, int(port)), key, jax.process_index())]


def _split(address: str) -> tuple[str, str]:
  """Returns the host, without the brackets of an IPv6 address, and the port."""
  host, _, port = address.rpartition(':')
  return host.strip('[]'), port


def _join(host: str, port: str) -> str:
  return f'[{host}]:{port}' if ':' in host else f'{host}:{port}'


@contextlib.contextmanager
def _without_proxy() -> Iterator[None]:
  """Makes the gRPC channels that are opened meanwhile connect directly.

  JAX takes no channel options. gRPC prefers `grpc_proxy` to `https_proxy` and
  `http_proxy`, which downloads still need, and an empty value means no proxy.
  """
  jax.config.update('jax_check_proxy_envs', False)  # It warns of this hang.
  name = 'grpc_proxy'
  before = os.environ.get(name)
  os.environ[name] = ''
  try:
    yield
  finally:
    if before is None:
      del os.environ[name]
    else:
      os.environ[name] = before


def _compile_identical_programs() -> None:
  """Keeps Python tracebacks out of the programs that this process compiles.

  Process 0 and the others reach each program through different functions. In
  JAX 0.12 the traceback is part of a CPU program's fingerprint, and collectives
  of programs with different fingerprints wait for each other forever. On an
  accelerator, a user who wants source lines in a profile may set the limit.
  """
  name = 'jax_traceback_in_locations_limit'
  if jax.default_backend() == 'cpu' or name.upper() not in os.environ:
    jax.config.update(name, 0)


def as_others_know(host: str) -> str:
  """This host, where its name leads only itself to itself."""
  if host == 'localhost' or host.startswith('127.'):
    return host
  with contextlib.suppress(OSError):
    if socket.gethostbyname(host).startswith('127.'):
      return _own_host()
  return host


def _own_gpus() -> list[int] | None:
  """Returns the GPUs of this task, where JAX would take only one of them.

  Raises:
    UserError: Several tasks on this node see several GPUs each.
  """
  count = len(accelerators.gpus())
  if count == 0:
    return None
  # Slurm writes the tasks of each node as in 2(x3),1.
  slurm = os.environ.get('SLURM_STEP_TASKS_PER_NODE', '1')
  mpi = os.environ.get('OMPI_COMM_WORLD_LOCAL_SIZE', '1')
  tasks = max(int(x.partition('(')[0]) for x in [*slurm.split(','), mpi])
  if tasks == 1 or count == 1:
    return list(range(count))
  if tasks != count:
    got = f'nothing, with {tasks} tasks on a node that each see {count} GPUs'
    fix = 'or start one task per node; otherwise JAX uses one GPU per task'
    raise UserError(
      [Problem('--coordinator', got, 'HOST:PORT and --rank', fix)]
    )
  return None


def _find_each_other(processes: int) -> None:
  """As the platform knows them. Raises UserError."""
  got = 'nothing that tells them of each other'
  try:
    jax.distributed.initialize(local_device_ids=_own_gpus())
    got = f'{jax.process_count()} that the platform knows'
  except ValueError:  # it is none of those that JAX can ask
    pass
  if not jax.distributed.is_initialized() or jax.process_count() != processes:
    fix = 'give each --rank and --coordinator, or change mesh.processes'
    expected = f'{processes} processes of this island'
    raise UserError([Problem('mesh.processes', got, expected, fix)])


def _own_host() -> str:
  """The address of this host that others can reach."""
  _, address = sockets.resolve(socket.gethostname())
  if ipaddress.ip_address(address).is_loopback:  # Some systems name it so.
    for elsewhere in (ELSEWHERE, _ELSEWHERE_IPV6):
      with contextlib.suppress(OSError):  # There is no such route.
        return _address_towards(elsewhere)
  return address


def _address_towards(host: str) -> str:
  """Returns the address of this host on the route to `host`."""
  family, address = sockets.resolve(host)
  # Nothing is sent: to connect a datagram socket only chooses a route.
  with socket.socket(family, socket.SOCK_DGRAM) as probe:
    probe.connect((address, 9))
    return str(probe.getsockname()[0])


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
  _limit(caller, HELLO_S)
  other = _connection(caller)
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


def _connection(connected: socket.socket) -> connection.Connection:
  """Takes over a socket, and makes it send small messages without delay."""
  # Otherwise the second order of a step waits for the first one's ACK.
  connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
  connected.setblocking(True)
  return connection.Connection(connected.detach())


def _limit(caller: socket.socket, seconds: int) -> None:
  """How long a read waits; 0: for ever. The socket stays a blocking one."""
  limit = struct.pack('ll', seconds, 0)
  caller.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)


def link_to(address: tuple[str, int], key: bytes, process: int) -> group.Link:
  """The link of another process to process 0."""
  ends = []
  for use in (ORDERS, ARRAYS):
    # As a `connection.Client` does, which supports only IPv4.
    end = _connection(socket.create_connection(address))
    connection.answer_challenge(end, key)
    connection.deliver_challenge(end, key)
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
