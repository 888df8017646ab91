"""How the processes of an island find each other among whoever calls."""

import concurrent.futures
from multiprocessing import connection
import socket
from unittest import mock

from absl.testing import absltest

from diloco_jax.island.multihost import group
from diloco_jax.launch.roles import multihost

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
        multihost._as_others_know(x)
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


if __name__ == '__main__':
  absltest.main()
