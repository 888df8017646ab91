"""A Slurm cluster as the hosts of a run, seen from the syncer's job."""

import contextlib
import dataclasses
import functools
import math
import os
import re
import shlex
import socket
import time

from diloco_jax.launch.slurm import jobs
from diloco_jax.launch.slurm import requests
from diloco_jax.roles import multihost
from diloco_jax.run_dir import island_name
from diloco_jax.runtimes.processes import hosts
from diloco_jax.runtimes.processes.processes import EVALUATOR
from diloco_jax.runtimes.processes.processes import ISLAND
from diloco_jax.runtimes.processes.processes import SYNCER
from diloco_jax.runtimes.processes.processes import last_lines
from diloco_jax.telemetry import logs

HOST = 'slurm'  # In processes.json, where the pid is then a job number.
RETRY_S = 30.0  # After Slurm has refused a job.
EXCLUDED_MAX = 4  # If GPUs fail on more nodes, the installation is at fault.


def own_address() -> str:
  """Returns the address at which Slurm reaches this node."""
  name = socket.gethostname()
  with contextlib.suppress(jobs.SlurmError, KeyError, IndexError):
    node = os.environ['SLURMD_NODENAME']
    name = jobs.call('sinfo', '-ahN', '-n', node, '-o', '%o').split()[0]
  return multihost.as_others_know(name)


class SlurmHosts(hosts.Hosts):
  """The syncer and the evaluator run in this job, and islands in their own."""

  is_local = False
  shares_cores = False
  shares_devices = False
  has_queue = True

  def __init__(
    self, queue: jobs.Queue, options: requests.Options, memory_gib: int
  ):
    self._queue = queue
    self._options = options
    self._memory_gib = memory_gib
    self._address = own_address()
    self._known: set[int] = set()  # Jobs that the supervisor has been given.
    self._excluded: set[str] = set()  # Nodes whose GPUs did not start.
    self._refused_at = -math.inf
    self._refusal = self._told = ''
    self.devices_each = options.gpu_count * options.nodes
    self.has_accelerators = self.devices_each > 0

  def has_room(self, role: str, index: int) -> bool:
    """Returns whether Slurm answers and would accept the job."""
    if role != ISLAND:
      return True
    if time.monotonic() - self._refused_at < RETRY_S:
      return False
    order = hosts.Order(role, index, 0, (), self._queue.folder, {})
    try:
      if self._survivor(island_name(index)) is None:
        self._queue.check(self._request(order))
    except jobs.SlurmError as e:
      self._refused_at, self._refusal = time.monotonic(), str(e)
      return False
    return True

  def _survivor(self, role: str) -> jobs.Listed | None:
    """Returns a job that an earlier syncer's job has left behind."""
    found = (
      x
      for x in self._queue.jobs()
      if x.role == role
      and x.number not in self._known
      and x.state != jobs.COMPLETING
      and not self._queue.exit_file(x.number).exists()
    )
    return next(found, None)

  def _request(self, order: hosts.Order) -> jobs.Request:
    options, role = self._options, island_name(order.index)
    if order.role == EVALUATOR:
      options, role = dataclasses.replace(options, nodes=1), EVALUATOR
    words = (*order.words, '--detached')
    request = requests.island(
      options, self._memory_gib, self._queue, role, words, order.log
    )
    defaults = ''.join(
      f'[ -n "${name}" ] || export {name}={shlex.quote(value)}\n'
      for name, value in order.environment.items()
    )
    if self._excluded:
      given = requests.values_of(request.options, 'x', 'exclude')[-1:]
      nodes = ','.join([*given, *sorted(self._excluded)])
      request = request._replace(
        options=(*request.options, f'--exclude={nodes}')
      )
    return request._replace(
      script=request.script.replace('\n', f'\n{defaults}', 1)
    )

  def start(self, order: hosts.Order) -> hosts.Started:
    """See `hosts.Hosts`."""
    if order.role != ISLAND and not order.on_island:
      more = [f'--host={self._address}'] if order.role == SYNCER else []
      return super().start(
        order._replace(words=(*order.words, *more, '--tied'))
      )
    request, survivor, number = self._request(order), None, 0
    try:
      survivor = self._survivor(request.role)
      number = survivor.number if survivor else self._queue.submit(request)
    except jobs.SlurmError as e:  # Job 0 counts as lost, and is tried again.
      self._refused_at, self._refusal = time.monotonic(), str(e)
    self._known.add(number)
    is_adopted = survivor is not None and survivor.state == jobs.RUNNING
    blames = functools.partial(self._exclude_faulty_nodes, order, number)
    return hosts.Started(
      jobs.Job(self._queue, number, is_adopted, blames), HOST
    )

  def _exclude_faulty_nodes(self, order: hosts.Order, number: int) -> bool:
    """Returns whether a job's GPUs failed, and other nodes are worth a try."""
    pattern = rf'of this process \(job {number} on node ([\w.-]+)\)'
    faulty = set(re.findall(pattern, last_lines(order.log, 100)))
    before = self._excluded
    if not faulty or len(before | faulty) > EXCLUDED_MAX:
      return False
    self._excluded = before | faulty
    try:
      self._queue.check(self._request(order))
    except jobs.SlurmError:
      self._excluded = before
      return False
    names = ', '.join(sorted(faulty))
    logs.tell(logs.WARNING, f'avoiding {names}, where the GPUs did not start')
    return True

  def attend(self, tell: hosts.Tell) -> None:
    """Reports each new refusal of Slurm once."""
    if self._refusal != self._told:
      self._told = self._refusal
      tell(f'a job cannot be submitted yet: {self._refusal}')
