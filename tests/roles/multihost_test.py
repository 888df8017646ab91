"""How the processes of an island find each other among whoever calls."""

import concurrent.futures
import hashlib
from multiprocessing import connection
import os
import socket
import sys
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax.island.multihost import group
from diloco_jax.roles import multihost
from diloco_jax.runtimes.processes import hosts

KEY = b'of the island'
TIMEOUT_S = 60


class GatheringTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.server = self.enter_context(socket.create_server(('127.0.0.1', 0)))
    self.address = self.server.getsockname()

  def test_a_host_that_calls_itself_loopback_is_told_as_others_know_it(self):
    resolved = {'node0': '127.0.1.1', 'node1': '10.0.0.7'}
    with (
      mock.patch.object(socket, 'gethostbyname', resolved.get),
      mock.patch.object(multihost, '_own_host', return_value='10.0.0.6'),
    ):
      known = [
        multihost.as_others_know(x)
        for x in ('node0', 'node1', 'localhost', '127.0.0.1')
      ]
    self.assertEqual(known, ['10.0.0.6', 'node1', 'localhost', '127.0.0.1'])

  def test_who_says_nothing_holds_up_nobody(self):
    self.enter_context(socket.create_connection(self.address))
    pool = concurrent.futures.ThreadPoolExecutor()
    leader = pool.submit(multihost.accept_links, self.server, KEY, 2)
    with self.assertRaises(connection.AuthenticationError):
      connection.Client(self.address, authkey=b'of another one')
    # Knows the key, and then says nothing either.
    self.enter_context(connection.Client(self.address, authkey=KEY))
    callers = [
      pool.submit(multihost.link_to, self.address, KEY, process)
      for process in (2, 1)
    ]
    theirs = [caller.result(TIMEOUT_S) for caller in callers]
    links = leader.result(TIMEOUT_S)
    self.assertEqual([link.process for link in links], [1, 2])
    for link, other in zip(links, reversed(theirs), strict=True):
      group.send(link.orders, {'do': link.process})
      self.assertEqual(group.receive(other.orders), {'do': other.process})
      group.send(other.arrays, {'of': other.process})
      self.assertEqual(group.receive(link.arrays), {'of': link.process})
    for end in (x for link in (*links, *theirs) for x in link[1:]):
      end.close()
    pool.shutdown()


def no_delay(end):
  with socket.socket(fileno=os.dup(end.fileno())) as same:
    return same.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


class GatherTest(parameterized.TestCase):
  """The real sockets of JAX's process 0, with a mock in place of JAX."""

  def setUp(self):
    super().setUp()
    self.jax = self.enter_context(mock.patch.object(multihost, 'jax'))
    self.jax.process_index.return_value = 0
    self.jax.process_count.return_value = 2

  def gather(self, rank, coordinator):
    """Returns the host that the other process is told, and both links."""
    pool = self.enter_context(concurrent.futures.ThreadPoolExecutor())
    told = []

    def tell(address):
      host, port = multihost._split(address)
      key = hashlib.sha256(b'island of token').digest()
      link = pool.submit(multihost.link_to, (host, int(port)), key, 1)
      told.extend([address.rpartition(':')[0], link])

    with (
      mock.patch.object(multihost, '_tell_all', tell),
      mock.patch.object(group, 'Peers', lambda links, _: links[0]),
    ):
      ours = multihost.gather(multihost.Seat(rank, 2, coordinator), 'token')
    ends = [*ours[1:], *told[1].result(TIMEOUT_S)[1:]]
    return told[0], [self.enter_context(end) for end in ends]

  @absltest.skipUnless(sys.platform == 'linux', 'needs 127.0.0.2')
  def test_process_0_listens_on_its_own_host_whatever_its_rank(self):
    self.assertEqual(self.gather(0, '127.0.0.2:1')[0], '127.0.0.2')
    self.assertEqual(self.gather(1, '127.0.0.2:1')[0], '127.0.0.1')

  @parameterized.parameters((0, '[::1]'), (0, '::1'), (1, '[::1]'))
  def test_ipv6(self, rank, host):
    try:
      socket.create_server(('::1', 0), family=socket.AF_INET6).close()
    except OSError:
      self.skipTest('this host has no IPv6')
    port = hosts.free_port('::1')
    self.assertEqual(self.gather(rank, f'{host}:{port}')[0], '[::1]')
    call = self.jax.distributed.initialize.call_args
    self.assertEqual(call.args[0], f'[::1]:{port}')
    self.assertEqual(call.kwargs['coordinator_bind_address'], call.args[0])

  def test_small_messages_are_not_delayed(self):
    _, ends = self.gather(0, '127.0.0.1:1')
    self.assertTrue(all(map(no_delay, ends)))

  @parameterized.parameters(({},), ({'grpc_proxy': 'of the user'},))
  def test_the_proxy_is_off_only_while_jax_connects(self, given):
    given = given | {
      'XLA_CLIENT_MEM_FRACTION': '0.5',
      'XLA_PJRT_GPU_HOST_MEMORY_LIMIT_GB': '8',
    }
    self.enter_context(mock.patch.dict(os.environ, given, clear=True))
    seen = {}
    initialize = self.jax.distributed.initialize
    initialize.side_effect = lambda *_, **__: seen.update(os.environ)
    self.gather(0, '127.0.0.1:1')
    self.assertEqual(seen, given | {'grpc_proxy': ''})
    self.assertEqual(dict(os.environ), given)

  @parameterized.parameters(
    ('cpu', False, True),
    ('cpu', True, True),
    ('tpu', False, True),
    ('tpu', True, False),
  )
  def test_tracebacks_are_left_out_of_programs(self, backend, is_set, expected):
    name = 'jax_traceback_in_locations_limit'
    given = {name.upper(): '10'} if is_set else {}
    self.enter_context(mock.patch.dict(os.environ, given, clear=True))
    self.jax.default_backend.return_value = backend
    self.gather(0, '127.0.0.1:1')
    calls = self.jax.config.update.call_args_list
    self.assertEqual(mock.call(name, 0) in calls, expected)


if __name__ == '__main__':
  absltest.main()
