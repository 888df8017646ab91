"""What a run on Ray asks for, and what is said where it does not get it."""

import http.server
import signal
import subprocess
import sys
import threading
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.host import credentials
from diloco_jax.runtimes.processes import hosts
from diloco_jax.runtimes.processes import ray_cluster
from diloco_jax.runtimes.processes import ray_hosts
from diloco_jax.runtimes.processes.processes import EVALUATOR
from diloco_jax.runtimes.processes.processes import ISLAND
from diloco_jax.runtimes.processes.processes import SYNCER
from tests.cli import train_test


def make_run(**changed):
  config = config_lib.default_config()
  config.islands = 2
  config.launch.runtime = 'ray'
  config.launch.ray_wait_s = 0.0
  config.update_from_flattened_dict(
    {path.replace('__', '.'): value for path, value in changed.items()}
  )
  return config_lib.resolve(config)


class Process:
  """Of a node that is none."""

  pid = 7

  def __init__(self):
    self.asked = []

  def send_signal(self, number):
    self.asked.append(number)


class Reserved:
  """Resources that are there when a test says so."""

  def __init__(self, need, node):
    self.need = need
    self.nodes = [node]
    self.addresses = ['10.0.0.1'] * need.parts
    self.is_lost = False
    self.trouble = ''
    self.released = False
    self.ready = node != ''
    self.orders = []

  def is_ready(self):
    return self.ready and not self.is_lost

  def start(self, order, environment):
    self.orders.append((order, environment))
    return Process()

  def free_port(self):
    return 99

  def release(self):
    self.released = True


class Cluster:
  """A cluster of one CPU node, that tests take away."""

  is_here = False

  def __init__(self, node='a'):
    self.node = node
    self.leaving = frozenset()
    self.reserved = []
    self.requested = None

  def request(self, bundles):
    self.requested = bundles

  def reserve(self, need):
    self.reserved.append(Reserved(need, self.node))
    return self.reserved[-1]

  def resources(self):
    return {'CPU': 2.0, 'memory': 1e9, 'node:10.0.0.1': 1.0}

  def free_resources(self):
    return {'CPU': 0.5}

  def draining(self):
    return self.leaving

  def close(self):
    self.node = ''


def order(role, index=0, rank=0):
  return hosts.Order(role, index, rank, (role,), None, {})


class RoomTest(parameterized.TestCase):
  def test_the_variables_of_env_reach_the_nodes(self):
    cluster = Cluster()
    with mock.patch.dict('os.environ', MY_TOKEN='hunter2'):
      credentials.forward(['MY_TOKEN'])
      ray_hosts.RayHosts(cluster, make_run()).start(order(ISLAND))
    ((sent, environment),) = (y for x in cluster.reserved for y in x.orders)
    self.assertEqual(environment['MY_TOKEN'], 'hunter2')
    self.assertNotIn('hunter2', repr(sent))

  def test_the_autoscaler_is_asked_for_every_host_of_every_slice(self):
    cluster = Cluster()
    ray_hosts.RayHosts(cluster, make_run())
    self.assertIsNone(cluster.requested)
    run = make_run(
      mesh__topology='v5e:4x4', mesh__processes=4, sync__islands_max=3
    )
    ray_hosts.RayHosts(cluster, run)
    self.assertEqual(cluster.requested, [{'TPU': 4}] * 12)

  @parameterized.parameters(('parts:own_rows', 1), ('', 2))
  def test_a_new_node_goes_to_a_vacant_part(self, upload_filter, starts):
    run = make_run(sync__islands_max=3, sync__upload_filter=upload_filter)
    found = ray_hosts.RayHosts(Cluster(''), run)
    for index in 0, 2:  # Island 2 has the part of island 0.
      found._reserved[ISLAND, index].ready = True
    with_room = [k for k in (0, 2, 1) if found.has_room(ISLAND, k)]
    self.assertEqual(with_room, [0, starts])

  def one_line(self, run, role=ISLAND):
    found = ray_hosts.RayHosts(Cluster(''), run)
    with self.assertRaises(UserError) as caught:
      found.wait_for_room(role, 0, self.fail)
    (line,) = str(caught.exception).splitlines()
    return line

  def test_no_free_resources(self):
    line = self.one_line(make_run(launch__ray_cpus=4.0, mesh__processes=2))
    self.assertIn('island 0: got no free resources: CPU 0.5 of CPU 2;', line)
    self.assertIn('expected 2 x CPU 4;', line)
    line = self.one_line(make_run(), SYNCER)
    self.assertIn('Ray, the syncer: got', line)
    self.assertIn('expected the head node;', line)

  def test_a_slice_that_never_comes(self):
    run = make_run(mesh__topology='v5e:4x4', mesh__processes=4)
    self.assertIn('expected a TPU slice v5e:4x4;', self.one_line(run))

  def test_islands_up_to_the_most_are_asked_for(self):
    cluster = Cluster()
    ray_hosts.RayHosts(cluster, make_run(sync__islands_max=5))
    self.assertLen(cluster.reserved, 5 + 2)

  def test_gpus_are_taken_where_there_are_any(self):
    for resources, expected in (({'CPU': 8}, 0), ({'CPU': 8, 'GPU': 2}, 1)):
      need = ray_hosts.needs(make_run(), resources)[ISLAND, 0]
      self.assertEqual(need.resources.get('GPU', 0), expected)
    run = make_run(launch__ray_gpus=0.0)
    need = ray_hosts.needs(run, {'GPU': 2})[ISLAND, 0]
    self.assertNotIn('GPU', need.resources)


class PlacesTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.cluster = Cluster()
    self.hosts = ray_hosts.RayHosts(self.cluster, make_run())

  def test_what_is_lost_is_given_back_and_asked_for_again(self):
    self.assertTrue(self.hosts.has_room(ISLAND, 1))
    before = self.cluster.reserved[-1]
    count = len(self.cluster.reserved)
    before.is_lost = True
    self.assertTrue(self.hosts.has_room(ISLAND, 1))
    self.assertTrue(before.released)
    self.assertLen(self.cluster.reserved, count + 1)
    self.assertEqual(self.cluster.reserved[-1].need, before.need)

  def test_islands_of_a_node_that_goes_leave_politely_syncer_stays(self):
    syncer = self.hosts.start(order(SYNCER)).process
    evaluator = self.hosts.start(order(EVALUATOR)).process
    island = self.hosts.start(order(ISLAND, 1)).process
    self.cluster.leaving = frozenset('a')
    told = []
    self.hosts.attend(told.append)
    self.assertEqual(island.asked, [signal.SIGTERM])
    self.assertEqual(syncer.asked + evaluator.asked, [])
    self.assertLen(told, 2)
    # Its next place is another one.
    self.cluster.node = 'b'
    self.assertTrue(self.hosts.has_room(ISLAND, 1))
    self.assertEqual(self.cluster.reserved[-1].nodes, ['b'])

  def test_what_a_node_lacks_is_told_once_and_in_place_of_no_room(self):
    self.hosts.has_room(ISLAND, 0)
    self.cluster.node = ''
    for reserved in self.cluster.reserved:
      reserved.is_lost = True
      reserved.trouble = 'on its node: ModuleNotFoundError: No module named x'
    told = []
    for _ in range(2):
      self.assertFalse(self.hosts.has_room(ISLAND, 0))
      self.hosts.attend(told.append)
    (line,) = told
    self.assertIn('Ray, island 0: got on its node: ModuleNotFoundError', line)
    with self.assertRaisesRegex(UserError, 'No module named x'):
      self.hosts.wait_for_room(ISLAND, 0, told.append)

  def test_who_refuses_at_once_is_not_asked_all_the_time(self):
    self.cluster.node = ''
    for _ in range(5):
      self.hosts.has_room(ISLAND, 0)
      for reserved in self.cluster.reserved:
        reserved.is_lost = True
        reserved.trouble = 'no slice: ValueError: 3x3'
    islands = [x for x in self.cluster.reserved if x.need.resources.get('CPU')]
    self.assertLen(islands, 2 + 1)

  def test_who_is_given_up_leaves_its_room_to_others(self):
    self.hosts.give_back(ISLAND, 1)
    self.assertLen([x for x in self.cluster.reserved if x.released], 1)

  def test_the_syncer_listens_where_it_runs_and_leaves_devices_alone(self):
    self.hosts.start(order(SYNCER))
    (begun,) = (x.orders[0] for x in self.cluster.reserved if x.orders)
    self.assertEqual(begun[0].words, ('syncer', '--host=10.0.0.1'))
    self.assertEqual(begun[1], {'JAX_PLATFORMS': 'cpu'})

  def test_processes_of_an_island_meet_on_the_first_node(self):
    self.assertEqual(self.hosts.coordinator(0), '10.0.0.1:99')


class Silent(http.server.BaseHTTPRequestHandler):
  """An HTTP server: not what an address of Ray leads to."""

  def log_message(self, *args):
    del args


class MistakeTest(absltest.TestCase):
  def test_a_slice_of_several_hosts_needs_a_process_on_each(self):
    with self.assertRaises(UserError) as caught:
      ray_hosts.check(make_run(mesh__topology='v5e:4x4'))
    (line,) = str(caught.exception).splitlines()
    self.assertIn('mesh.processes: got 1; expected 4', line)

  @pytest.mark.integration
  def test_an_address_that_is_no_cluster(self):
    server = http.server.HTTPServer(('127.0.0.1', 0), Silent)
    self.addCleanup(server.server_close)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    self.addCleanup(thread.join)
    self.addCleanup(server.shutdown)
    there = f'127.0.0.1:{server.server_port}'
    nobody = f'127.0.0.1:{hosts.free_port("127.0.0.1")}'
    for address in (there, nobody, 'head', 'ray://head:10001'):
      with self.assertRaises(UserError) as caught:
        ray_cluster.check_address(address, 1.0)
      (line,) = str(caught.exception).splitlines()
      self.assertIn(f'launch.ray_address: got {address}', line)

  @pytest.mark.integration
  def test_no_ray_is_one_line_and_exit_code_2(self):
    folder = self.create_tempdir()
    folder.create_file('ray.py', 'raise ImportError("not here")')
    words = train_test.command(
      folder.full_path + '/run', '--config.launch.runtime=ray'
    )
    done = subprocess.run(
      [sys.executable, '-c', WITHOUT_RAY, folder.full_path, *words[3:]],
      cwd=train_test.ROOT, check=False, capture_output=True, text=True,
    )  # fmt: skip
    self.assertEqual(done.returncode, 2, done.stderr)
    (line,) = done.stderr.splitlines()
    self.assertIn('launch.runtime: got ray without the package ray', line)


WITHOUT_RAY = """
import sys
sys.path.insert(0, sys.argv.pop(1))
from diloco_jax import main
sys.exit(main.main(sys.argv))
"""


if __name__ == '__main__':
  absltest.main()
