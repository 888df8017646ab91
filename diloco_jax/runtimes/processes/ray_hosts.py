"""Processes on the nodes of a Ray cluster: one placement group for each role.

Where any part of a group is lost, the whole is given back and another one is
asked for: Ray finds the place, the supervisor starts what was there, and the
protocol takes it in as a new incarnation.
"""

from collections.abc import Iterable, Mapping
import signal
import time
import types
from typing import Any

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.host import credentials
from diloco_jax.protocol import parts
from diloco_jax.runtimes.processes import hosts
from diloco_jax.runtimes.processes import ray_cluster
from diloco_jax.runtimes.processes.hosts import Tell
from diloco_jax.runtimes.processes.processes import EVALUATOR
from diloco_jax.runtimes.processes.processes import ISLAND
from diloco_jax.runtimes.processes.processes import SYNCER
from diloco_jax.runtimes.processes.ray_cluster import Need
from diloco_jax.training import topologies

EMPTY: Mapping[str, float] = types.MappingProxyType({})
IMAGE = 'every node needs this package and the run folder, under these paths'
LOOK_EVERY_S = 0.1
DRAINS_EVERY_S = 1.0
AGAIN_S = 5.0  # between two requests that were answered with an error
TOLD_AFTER_S = 20.0  # of waiting; to put a starter on a node takes a while
Role = tuple[str, int]  # and the index of an island


def check(run: RunConfig) -> None:
  """Raises UserError where Ray cannot do what a configuration wants."""
  for index in range(run.places):
    mesh = overrides.of_island(run, index).mesh
    if not topologies.tpu(mesh.topology):
      continue
    machines = topologies.find(mesh.topology).hosts
    if mesh.processes != machines:
      expected = f'{machines}, one for each host of a slice {mesh.topology}'
      got = str(mesh.processes)
      raise UserError([Problem('mesh.processes', got, expected, '')])
  ray_cluster.import_ray()
  ray_cluster.check_address(run.launch.ray_address)


def connect(run: RunConfig) -> 'RayHosts':
  """Hosts of a cluster that is there, or is made. Raises UserError."""
  check(run)
  # The processes of a run on one machine share its cores, as without Ray.
  room = sum(x.parts * x.resources.get('CPU', 0) for x in needs(run).values())
  return RayHosts(ray_cluster.Cluster(run.launch.ray_address, room), run)


def needs(
  run: RunConfig, resources: Mapping[str, float] = EMPTY
) -> dict[Role, Need]:
  """What each role takes.

  Syncer and evaluator are on the head node, which goes only with the cluster,
  and take no cores from islands there.

  Args:
    run: the configuration.
    resources: of the whole cluster.
  """
  beside = Need({ray_cluster.HEAD: 0.001})
  found = {(SYNCER, shard): beside for shard in range(run.sync.shards)}
  found[EVALUATOR, 0] = beside
  for index in range(run.places):
    own = overrides.of_island(run, index)
    gpus, tpu = own.launch.ray_gpus, topologies.tpu(own.mesh.topology)
    if gpus < 0 and own.mesh.topology and not tpu:
      gpus = topologies.find(own.mesh.topology).chips // own.mesh.processes
    elif gpus < 0:
      gpus = float('GPU' in resources and not tpu)
    each = {'CPU': own.launch.ray_cpus, 'GPU': gpus}
    found[ISLAND, index] = Need(
      {name: count for name, count in each.items() if count},
      own.mesh.processes,
      tpu,
    )
  return found


def _tpu_hosts(wanted: Iterable[Need]) -> list[dict[str, float]]:
  """Returns the chips of every host of the slices among `wanted`."""
  slices = [topologies.find(x.topology) for x in wanted if x.topology]
  return [{'TPU': x.chips // x.hosts} for x in slices for _ in range(x.hosts)]


class RayHosts(hosts.Hosts):
  """The nodes of a cluster, as hosts of a run."""

  is_local = False
  shares_devices = False

  def __init__(self, cluster: Any, run: RunConfig):
    """Asks for everything at once, so that a cluster can grow by it.

    Args:
      cluster: a `ray_cluster.Cluster`, closed with these hosts.
      run: the configuration.
    """
    self._cluster = cluster
    self._wait_s = run.launch.ray_wait_s
    self._parts = run.filter_parts
    self._given_back: set[Role] = set()
    self._needs = needs(run, cluster.resources())
    self.has_accelerators = all(
      x.topology or 'GPU' in x.resources
      for (role, _), x in self._needs.items()
      if role == ISLAND
    )
    # Ray reserves a slice by labels that only running nodes have, so that the
    # reservation alone makes an autoscaler add none.
    if bundles := _tpu_hosts(self._needs.values()):
      cluster.request(bundles)
    self._reserved = {
      role: cluster.reserve(need) for role, need in self._needs.items()
    }
    self._processes: dict[Role, list[Any]] = {}
    self._leaving: set[Role] = set()  # their nodes are to be taken away
    self._troubles: dict[Role, str] = {}  # the newest that a node had
    self._untold: list[str] = []  # of these
    self._asked_at: dict[Role, float] = {}  # anew
    self._drains_at = 0.0
    self.shares_cores = cluster.is_here

  def wait_for_room(self, role: str, index: int, tell: Tell) -> None:
    """See `hosts.Hosts`."""
    begun = time.monotonic()
    told = False
    while not self.has_room(role, index):
      waited_s = time.monotonic() - begun
      if waited_s >= self._wait_s:
        raise UserError([self._no_room(role, index)])
      if waited_s > TOLD_AFTER_S and not told:
        told = True
        tell(f'waiting for a place: {self._no_room(role, index)}')
      time.sleep(LOOK_EVERY_S)

  def _no_room(self, role: str, index: int) -> Problem:
    name = f'island {index}' if role == ISLAND else f'the {role}'
    if trouble := self._troubles.get((role, index)):
      return Problem(f'Ray, {name}', trouble, '', IMAGE)
    there = ray_cluster.listed(self._cluster.resources())
    free = ray_cluster.listed(self._cluster.free_resources())
    return Problem(
      f'Ray, {name}',
      f'no free resources: {free} of {there}',
      str(self._needs[role, index]),
      'add nodes, lower launch.ray_cpus or launch.ray_gpus, or raise '
      'launch.ray_wait_s',
    )

  def give_back(self, role: str, index: int) -> None:
    """See `hosts.Hosts`."""
    self._reserved[role, index].release()
    self._given_back.add((role, index))

  def has_room(self, role: str, index: int) -> bool:
    """See `hosts.Hosts`."""
    key = role, index
    self._note_trouble(key)
    if self._reserved[key].is_lost or key in self._leaving:
      now = time.monotonic()
      soon = now - self._asked_at.get(key, -AGAIN_S) < AGAIN_S
      if self._reserved[key].trouble and soon:
        return False
      self._asked_at[key] = now
      self._reserved[key].release()
      self._reserved[key] = self._cluster.reserve(self._needs[key])
      self._leaving.discard(key)
      self._processes.pop(key, None)
    is_spare = role == ISLAND and 0 < self._parts <= index
    if is_spare and self._reserved[key].is_ready():
      self._pass_to_vacant_part(index)
    return self._reserved[key].is_ready()

  def _pass_to_vacant_part(self, index: int) -> None:
    """Swaps a spare island's resources with the request of one that is needed more."""
    others = {
      k: x
      for (role, k), x in self._reserved.items()
      if role == ISLAND and k != index and (role, k) not in self._given_back
    }
    present = [k for k, x in others.items() if not x.is_lost and x.is_ready()]
    waiting = [
      k
      for k in others
      if k not in present
      and self._needs[ISLAND, k] == self._needs[ISLAND, index]
    ]
    chosen = parts.preferred([index, *waiting], present, self._parts)[0]
    if chosen != index:
      self._reserved[ISLAND, chosen] = self._reserved[ISLAND, index]
      self._reserved[ISLAND, index] = others[chosen]
      self._leaving.discard((ISLAND, chosen))

  def _note_trouble(self, key: Role) -> None:
    trouble = self._reserved[key].trouble
    if trouble and trouble != self._troubles.get(key):
      self._troubles[key] = trouble
      self._untold.append(str(self._no_room(*key)))

  def coordinator(self, index: int) -> str:
    """See `hosts.Hosts`."""
    if self._needs[ISLAND, index].topology:
      return ''
    reserved = self._reserved[ISLAND, index]
    host = hosts.LOOPBACK if self.shares_cores else reserved.addresses[0]
    return f'{host}:{reserved.free_port()}'

  def start(self, order: hosts.Order) -> hosts.Started:
    """See `hosts.Hosts`."""
    key = ISLAND if order.on_island else order.role, order.index
    reserved = self._reserved[key]
    environment = credentials.forward()
    need = self._needs[key]
    if key[0] != ISLAND or not (need.topology or 'GPU' in need.resources):
      # Ray hides no device from those that have reserved none.
      environment['JAX_PLATFORMS'] = 'cpu'
    else:
      defaults = {'JAX_PLATFORMS': 'tpu,cpu' if need.topology else 'cuda,cpu'}
      defaults |= accelerators.memory_share(need.resources.get('GPU', 1.0))
      order = order._replace(environment=order.environment | defaults)
    if order.role == SYNCER and not self.shares_cores:
      host = f'--host={reserved.addresses[0]}'
      order = order._replace(words=(*order.words, host))
    process = reserved.start(order, environment)
    if not order.rank:
      self._processes[key] = []
    self._processes[key].append(process)
    self._note_trouble(key)
    host = '' if self.shares_cores else reserved.addresses[order.rank]
    return hosts.Started(process, host)

  def attend(self, tell: Tell) -> None:
    """Islands leave politely where a node is about to be taken away.

    The syncer stays: it would end the run. It comes back as after a crash.
    """
    untold, self._untold = self._untold, []
    for text in untold:
      tell(text)
    now = time.monotonic()
    if now < self._drains_at:
      return
    self._drains_at = now + DRAINS_EVERY_S
    draining = self._cluster.draining()
    for key, reserved in self._reserved.items():
      role, index = key
      leaves = role == ISLAND and draining.intersection(reserved.nodes)
      if not leaves or key in self._leaving:
        continue
      self._leaving.add(key)
      tell(f'the node of island {index} is to be taken away: it leaves')
      for process in self._processes.get(key, ()):
        process.send_signal(signal.SIGTERM)

  def close(self) -> None:
    """See `hosts.Hosts`. What a driver has asked for ends with it."""
    self._cluster.close()
