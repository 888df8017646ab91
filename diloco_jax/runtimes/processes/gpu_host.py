"""Gives the island processes of one machine their parts of its GPUs."""

from collections.abc import Iterator, Mapping
import os

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import accelerators
from diloco_jax.runtimes.processes import hosts
from diloco_jax.runtimes.processes.processes import ISLAND


class GpuHost(hosts.Hosts):
  """This machine; islands have its GPUs, everybody else its CPU."""

  shares_devices = False
  has_accelerators = True

  def __init__(self, found: tuple[str, ...], run: RunConfig):
    """`found` as `gpus` gives them."""
    self._gpus = found
    self._run = run
    self._users_fraction = accelerators.users_fraction()
    # It is read before any island holds memory.
    self._memory = {x: accelerators.gpu_memory(x) for x in found}
    self.devices_each = max(1, len(found) // run.island_count)

  def start(self, order: hosts.Order) -> hosts.Started:
    """See `hosts.Hosts`."""
    return hosts.Started(hosts.start_here(order, self.environment(order)), '')

  def environment(self, order: hosts.Order) -> Mapping[str, str]:
    """Variables of a process: equal parts, or a GPU for several islands."""
    if order.role != ISLAND and not order.on_island:
      return {'JAX_PLATFORMS': 'cpu'}
    islands = self._run.island_count
    own = overrides.of_island(self._run, order.index)
    mine = accelerators.part(self._gpus, order.index, islands)
    mine = accelerators.part(mine, order.rank, own.mesh.processes)
    told = {'CUDA_VISIBLE_DEVICES': ','.join(mine)}
    if not os.environ.get('JAX_PLATFORMS'):
      told['JAX_PLATFORMS'] = 'cuda,cpu'
    elif 'cpu' not in os.environ['JAX_PLATFORMS']:  # The host has work too.
      told['JAX_PLATFORMS'] = os.environ['JAX_PLATFORMS'] + ',cpu'
    if self._users_fraction is None and order.role == ISLAND:
      memories = map(self._memory.get, mine)
      told |= accelerators.memory_share(self._share(own), memories)
    return told

  def _share(self, own: RunConfig) -> float:
    processes = self._run.island_count * own.mesh.processes
    return accelerators.share(processes, len(self._gpus))


def warnings(run: RunConfig) -> Iterator[str]:
  """Yields what a run on this machine would waste or overbook."""
  found, islands = accelerators.gpus(), run.island_count
  yield from accelerators.missing_extras()
  is_threads = run.launch.runtime == 'threads'
  idle = len(found) % islands if len(found) >= islands else 0
  if idle:
    yield (
      f'{idle} of the {len(found)} GPUs stay idle with {islands} islands; '
      f'choose a number of islands that divides {len(found)}'
    )
  sharers = -(-islands // len(found)) if found and not is_threads else 1
  if sharers > 1 and (accelerators.users_fraction() or 0) * sharers > 1:
    yield (
      f'{sharers} islands share a GPU, and your memory fraction lets each take '
      f'{accelerators.memory_fraction():.0%} of it; unset it, or lower it'
    )
