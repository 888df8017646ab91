"""A Ray cluster, as far as this project asks anything of it.

Nothing else imports `ray`: it is asked for groups of resources, for a starter
on each part of them, and for what its nodes are.
"""

from collections.abc import Mapping
import contextlib
import os
import pathlib
import re
import threading
from typing import Any, NamedTuple
import warnings

import grpc

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.runtimes.processes import hosts
from diloco_jax.runtimes.processes import ray_actor
from diloco_jax.telemetry.process_table import EXIT_HOST_LOST
from diloco_jax.version import SOURCE

WHERE = 'launch.ray_address'
ANSWER_S = 30.0  # for an actor that is there
REACH_S = 10.0  # for a cluster's head
CALLS_MAX = 4  # at a time, to one starter: one waits for its process
OBJECTS_BYTES = 80 << 20  # Ray's least: no tensor goes through its store
PYTHON_ERROR = re.compile(r'[\w.]+(Error|Exception)\b')
HEAD = 'node:__internal_head__'  # a resource that only the head node has
# Ray's names of TPU generations, where they differ.
GENERATIONS = {'v5e': 'v5litepod'}


class Need(NamedTuple):
  """What one role takes: as many equal parts as it has processes."""

  resources: Mapping[str, float]  # of each part
  parts: int = 1
  topology: str = ''  # a TPU slice with a process on each host, as v5e:4x4

  def __str__(self) -> str:
    if self.topology:
      return f'a TPU slice {self.topology}'
    if HEAD in self.resources:
      return 'the head node'
    count = f'{self.parts} x ' if self.parts > 1 else ''
    return count + listed(self.resources)


def listed(resources: Mapping[str, float]) -> str:
  """{'CPU': 2.0} -> 'CPU 2'; without what Ray has for itself."""
  shown = [
    f'{name} {count:g}'
    for name, count in sorted(resources.items())
    if name in ('CPU', 'GPU', 'TPU')
  ]
  return ', '.join(shown) or 'none'


def import_ray() -> Any:
  """Ray's own module. Raises UserError where it is not installed."""
  os.environ.setdefault('RAY_USAGE_STATS_ENABLED', '0')
  try:
    import ray
  except ImportError as e:
    fix = "pip install 'ray', or '.[ray]' in the repository"
    got = f'ray without the package ray ({e})'
    raise UserError([Problem('launch.runtime', got, '', fix)]) from e
  return ray


def check_address(address: str, timeout_s: float = REACH_S) -> None:
  """Raises UserError where there can be no cluster at an address.

  Ray itself would try for a minute, and then end the process.
  """
  if address in ('', 'auto'):
    return
  host, _, port = address.rpartition(':')
  fix = 'the address that `ray start --head` has printed'
  if not host or '/' in host or not port.isdecimal():
    expected = 'HOST:PORT of the head node, auto, or nothing for one made here'
    raise UserError([Problem(WHERE, address, expected, fix)])
  direct = [('grpc.enable_http_proxy', 0)]
  with grpc.insecure_channel(address, options=direct) as channel:
    try:
      grpc.channel_ready_future(channel).result(timeout_s)
    except grpc.FutureTimeoutError as e:
      got = f'{address}, where no Ray cluster answers'
      raise UserError([Problem(WHERE, got, 'a running one', fix)]) from e


class Process:
  """A process that a starter has started; does what Popen does."""

  def __init__(self, ray: Any, reserved: 'Reserved', starter: Any, pid: int):
    self._ray = ray
    self._reserved = reserved
    self._starter = starter
    self.pid = pid
    self.returncode: int | None = None
    self._end = starter.wait.remote(pid)

  def poll(self) -> int | None:
    return self._look(0)

  def wait(self) -> int:
    """Its code; after a while, that of a process on a lost host."""
    code = self._look(ANSWER_S)
    return self._lost() if code is None else code

  def _look(self, timeout_s: float) -> int | None:
    if self.returncode is None:
      ready, _ = self._ray.wait([self._end], timeout=timeout_s)
      if ready:
        try:
          self.returncode = self._ray.get(self._end)
        except self._ray.exceptions.RayError:
          self._lost()
    return self.returncode

  def _lost(self) -> int:
    self._reserved.is_lost = True
    self.returncode = EXIT_HOST_LOST
    return self.returncode

  def send_signal(self, number: int) -> None:
    if self.returncode is None:
      self._starter.signal.remote(self.pid, int(number))


class Reserved:
  """Resources that were asked for, and starters once they are there."""

  def __init__(self, ray: Any, need: Need, environment: dict[str, str]):
    self._ray = ray
    self._need = need
    self._environment = environment
    self._group: Any = None
    self._slice: Any = None
    self._released = threading.Event()
    self._starters: list[Any] = []
    self._where: list[Any] = []  # what they answer
    self.nodes: list[str] = []  # ids, by rank
    self.addresses: list[str] = []  # IP addresses, by rank
    self.is_lost = False  # a part of it: it is of no more use
    self.trouble = ''  # why, where a node could not do what it was asked
    if need.topology:
      # Ray waits for a slice in the call that asks for it.
      threading.Thread(
        target=self._reserve_slice, name='slice', daemon=True
      ).start()
    else:
      self._group = ray.util.placement_group(
        [dict(need.resources)] * need.parts, strategy='PACK'
      )

  def _reserve_slice(self) -> None:
    kind, _, size = self._need.topology.partition(':')
    try:
      from ray.util import tpu  # newer than the rest

      taken = tpu.slice_placement_group(
        size,
        GENERATIONS.get(kind, kind),
        resources_per_bundle=dict(self._need.resources),
        head_reservation_timeout_s=None,
      )
    except Exception as e:
      # The cluster is gone, or has no such slices now: it is asked again.
      last = str(e).strip().rpartition('\n')[2]
      self.trouble = f'no slice: {type(e).__name__}: {last}'
      self.is_lost = True
      return
    self._slice = taken
    self._group = taken.placement_group
    if self._released.is_set():
      taken.shutdown()

  def is_ready(self) -> bool:
    """Whether processes can be started; to be asked until they can."""
    if self.is_lost or self._group is None:
      return False
    if not self._starters:
      if not self._group.wait(0):
        return False
      self._put_starters()
    if not self.nodes:
      ready, _ = self._ray.wait(
        self._where, num_returns=len(self._where), timeout=0
      )
      if len(ready) == len(self._where):
        try:
          answers = self._ray.get(self._where)
        except self._ray.exceptions.RayError as e:
          self._fail(e)
          return False
        self.nodes = [node for node, _ in answers]
        self.addresses = [address for _, address in answers]
    return bool(self.nodes)

  def _put_starters(self) -> None:
    from ray.util import scheduling_strategies

    parts = self._group.bundle_specs
    kind = self._ray.remote(ray_actor.Starter)
    for rank, part in enumerate(parts):
      others = {k: x for k, x in part.items() if k not in ('CPU', 'GPU')}
      starter = kind.options(
        num_cpus=part.get('CPU', 0),
        num_gpus=part.get('GPU', 0),
        resources=others,
        max_concurrency=CALLS_MAX,
        runtime_env={'env_vars': self._environment},
        scheduling_strategy=(
          scheduling_strategies.PlacementGroupSchedulingStrategy(
            self._group, placement_group_bundle_index=rank
          )
        ),
      ).remote()
      self._starters.append(starter)
      self._where.append(starter.where.remote())

  def start(self, order: hosts.Order, environment: dict[str, str]) -> Process:
    """A process on the part of its rank, or one that is lost at once."""
    starter = self._starters[order.rank]
    begun = starter.start.remote(order, environment, str(pathlib.Path.cwd()))
    try:
      pid = self._ray.get(begun, timeout=ANSWER_S)
    except self._ray.exceptions.RayError as e:
      pid = 0
      self._fail(e)
    return Process(self._ray, self, starter, pid)

  def _fail(self, error: Exception) -> None:
    self.is_lost = True
    # What Python on the node has raised, if anything, ends Ray's own text. A
    # node that is gone has raised nothing.
    last = str(error).strip().rpartition('\n')[2]
    told = PYTHON_ERROR.match(last)
    self.trouble = f'on its node: {last}' if told else ''

  def free_port(self) -> int:
    """Of the node of rank 0; 0 where it is lost."""
    asked = self._starters[0].free_port.remote(self.addresses[0])
    try:
      return self._ray.get(asked, timeout=ANSWER_S)
    except self._ray.exceptions.RayError:
      self.is_lost = True
      return 0

  def release(self) -> None:
    """Give it back; what runs there ends."""
    self._released.set()
    for starter in self._starters:
      self._ray.kill(starter)
    if self._slice is not None:
      self._slice.shutdown()
    elif self._group is not None:
      self._ray.util.remove_placement_group(self._group)


class Cluster:
  """A connection to Ray."""

  def __init__(self, address: str, cpus: float):
    """Joins a cluster, or makes one of this machine.

    Args:
      address: HOST:PORT of the head node; auto; '': a cluster made here.
      cpus: of one made here: whoever runs on this machine shares its cores.

    Raises:
      UserError: Ray is not installed, or there is no cluster.
    """
    self._ray = import_ray()
    self.is_here = not address
    self._has_requested = False
    own: dict[str, Any] = {'address': address}
    if self.is_here:
      own = {
        'address': 'local',
        'num_cpus': max(cpus, os.cpu_count() or 1),
        'include_dashboard': False,
        'object_store_memory': OBJECTS_BYTES,
      }
    try:
      with warnings.catch_warnings():
        # Of os.fork, that Ray starts its processes with: JAX runs nothing yet.
        warnings.simplefilter('ignore', RuntimeWarning)
        self._ray.init(log_to_driver=False, logging_level='ERROR', **own)
    except (ConnectionError, RuntimeError, ValueError) as e:
      fix = 'the address that `ray start --head` has printed'
      got = f'{address or "a cluster made here"}: {str(e).splitlines()[0]}'
      raise UserError([Problem(WHERE, got, 'a running cluster', fix)]) from e
    source = str(SOURCE)
    paths = [source, *filter(None, [os.environ.get('PYTHONPATH')])]
    self._environment = {'PYTHONPATH': os.pathsep.join(paths)}

  def reserve(self, need: Need) -> Reserved:
    return Reserved(self._ray, need, self._environment)

  def request(self, bundles: list[dict[str, float]]) -> None:
    """Asks the autoscaler to keep room for `bundles` until `close`."""
    from ray.autoscaler import sdk

    sdk.request_resources(bundles=bundles)
    self._has_requested = bool(bundles)

  def resources(self) -> dict[str, float]:
    """Of all nodes together, whoever has them now."""
    return self._ray.cluster_resources()

  def free_resources(self) -> dict[str, float]:
    return self._ray.available_resources()

  def draining(self) -> frozenset[str]:
    """Ids of nodes that are about to be taken away."""
    try:
      return frozenset(self._ray._private.state.state.get_draining_nodes())
    except (AttributeError, self._ray.exceptions.RayError):
      # Ray has no public way to ask: without notice an island is lost, and
      # comes back all the same.
      return frozenset()

  def close(self) -> None:
    if self._has_requested:  # A request would outlive this connection.
      with contextlib.suppress(self._ray.exceptions.RayError):
        self.request([])
    with contextlib.suppress(self._ray.exceptions.RayError):
      self._ray.shutdown()
