"""The accelerators of this machine, and which process of a run has which.

Looks at files and variables alone: who asks JAX for a device may have taken it
from the islands by that.
"""

from collections.abc import Mapping
import importlib.util
import os
import pathlib
import re

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.cluster import hosts
from diloco_jax.launch.cluster.processes import ISLAND

DEV = pathlib.Path('/dev')
CUDA_PLUGINS = ('jax_cuda13_plugin', 'jax_cuda12_plugin')
SHARED_MEMORY = 0.9  # of a GPU, for all islands on it together


def _uses(platform: str, packages: tuple[str, ...]) -> bool:
  """Whether JAX would take such devices, if they are there."""
  chosen = os.environ.get('JAX_PLATFORMS', '').replace('gpu', 'cuda')
  if chosen and platform not in chosen:
    return False
  return any(importlib.util.find_spec(x) is not None for x in packages)


def gpus(dev: pathlib.Path = DEV) -> tuple[str, ...]:
  """Those that JAX would use, as CUDA_VISIBLE_DEVICES names them."""
  if not _uses('cuda', CUDA_PLUGINS):
    return ()
  given = os.environ.get('CUDA_VISIBLE_DEVICES')
  if given is not None:
    return tuple(x for x in given.split(',') if x)
  names = [x.name for x in dev.glob('nvidia*')]
  count = sum(re.fullmatch('nvidia[0-9]+', x) is not None for x in names)
  # CUDA counts those that are there, whatever numbers their files have.
  return tuple(map(str, range(count)))


def check_tpus(dev: pathlib.Path = DEV) -> None:
  """Raises UserError where there are TPUs: one process has all of a host's."""
  there = [*dev.glob('accel[0-9]*'), *dev.glob('vfio/[0-9]*')]
  if there and _uses('tpu', ('libtpu',)):
    raise UserError(
      [
        Problem(
          'launch.runtime',
          'processes',
          'threads, on a machine with TPUs: one process has all of its chips',
          'add --config.launch.runtime=threads, or JAX_PLATFORMS=cpu before it',
        )
      ]
    )


class GpuHost(hosts.ThisHost):
  """This machine; islands have its GPUs, everybody else its CPU."""

  shares_devices = False

  def __init__(self, found: tuple[str, ...], run: RunConfig):
    """`found` as `gpus` gives them."""
    self._gpus = found
    self._run = run
    self.devices_each = max(1, len(found) // run.island_count)

  def start(self, order: hosts.Order) -> hosts.Started:
    """See `hosts.Hosts`."""
    return hosts.Started(hosts.start_here(order, self.environment(order)), '')

  def environment(self, order: hosts.Order) -> Mapping[str, str]:
    """Variables of a process: equal parts, or a GPU for several islands."""
    if order.role != ISLAND:
      return {'JAX_PLATFORMS': 'cpu'}
    islands = self._run.island_count
    own = overrides.of_island(self._run, order.index)
    mine = _part(self._gpus, order.index, islands)
    mine = _part(mine, order.rank, own.mesh.processes)
    told = {'CUDA_VISIBLE_DEVICES': ','.join(mine)}
    sharers = -(-islands * own.mesh.processes // len(self._gpus))
    if sharers > 1:
      told['XLA_PYTHON_CLIENT_MEM_FRACTION'] = f'{SHARED_MEMORY / sharers:.3f}'
    return told


def _part(found: tuple[str, ...], index: int, count: int) -> tuple[str, ...]:
  """Of `count` equal parts; with too few for that, one that others have too."""
  each = len(found) // count
  if each == 0:
    return (found[index % len(found)],)
  return found[index * each : (index + 1) * each]
