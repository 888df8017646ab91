"""Island start-up with the keyword arguments of version 0.1.0."""

from collections.abc import Callable, Sequence
import pathlib

import jax

from diloco_jax.cluster import discovery
from diloco_jax.config.schema import RunConfig
from diloco_jax.host.clock import Clock
from diloco_jax.island.checkpoints import Keeper
from diloco_jax.island.checkpoints import Restored
from diloco_jax.island.hook import Island
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.multihost import group
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runtimes.roles import client
from diloco_jax.runtimes.roles import island
from diloco_jax.runtimes.roles.recorder import Recorder
from diloco_jax.tasks.base import Task
from diloco_jax.training.trainer import Trainer
from diloco_jax.transport.base import Endpoint


def run_island(
  run: RunConfig, task: Task, *, index: int, workdir: pathlib.Path | None,
  endpoint: Endpoint, clock: Clock,
  devices: Sequence[jax.Device] | None = None,
  on_ready: Callable[[Trainer], None] | None = None,
  should_leave: Callable[[], str] | None = None,
  on_step: Callable[[], None] | None = None, run_id: str = '',
  launched: float | None = None, shares_core: bool = False,
  peers: group.Peers = group.ALONE,
) -> island.Outcome:  # fmt: skip
  """Calls `run_incarnation` with these fields of its `Context`."""
  context = island.Context(
    run=run, task=task, index=index, workdir=workdir, endpoint=endpoint,
    clock=clock, devices=devices, on_ready=on_ready or (lambda _: None),
    should_leave=should_leave or (lambda: ''),
    on_step=on_step or (lambda: None), run_id=run_id, launched=launched,
    shares_core=shares_core, peers=peers,
  )  # fmt: skip
  return island.run_incarnation(context)


def make_island(
  planned: assembly.Layout, endpoint: Endpoint, params: PyTree, *,
  put: Callable[[PyTree], PyTree], shardings: PyTree = None, index: int = -1,
  clock: Clock | None = None, journal: Recorder | None = None,
  seeds_state: bool = False, samples_per_step: int = 0, borrows: bool = False,
  extra: PyTree = None, keeper: Keeper | None = None,
  restored: Restored | None = None, peers: group.Peers = group.ALONE,
) -> Island:  # fmt: skip
  """Calls `new_island` with these fields of its `Setup`."""
  inner = InnerState(restored.extra if restored else extra, keeper, peers)
  setup = client.Setup(
    samples_per_step=samples_per_step, borrows=borrows, seeds_state=seeds_state,
    inner=inner, restored=restored, journal=journal, peers=peers,
  )  # fmt: skip
  return client.new_island(
    planned, endpoint, params, put=put, shardings=shardings, index=index,
    clock=clock, setup=setup,
  )  # fmt: skip


NAMES: dict[str, dict[str, object]] = {
  'launch.connecting': {
    'make_island': make_island,
    'newest_address': discovery.newest_address,
    'read_token': discovery.read_token,
  },
  'launch.islanding': {
    'run_island': run_island,
    'starts_path': lambda workdir, index: RunDir(workdir).starts(index),
  },
}
