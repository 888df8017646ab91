"""The start-up and the training loops of an island in earlier releases."""

from collections.abc import Callable, Sequence
import pathlib

import jax

from diloco_jax.cluster import discovery
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.feed import Feed
from diloco_jax.host.clock import Clock
from diloco_jax.island import train_loop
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
from diloco_jax.runtimes.roles.island import take_steps
from diloco_jax.runtimes.roles.recorder import Recorder
from diloco_jax.tasks.base import Task
from diloco_jax.training.train_state import TrainState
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


def train(
  island: Island,
  trainer: Trainer,
  batches: Feed,
  *,
  tokens: Callable[[PyTree], int],
  rhythm: train_loop.Rhythm,
  on_step: Callable[[Island], None] | None = None,
) -> PyTree:
  """Runs `train_loop.steps` on the trainer's state, and returns the parameters."""
  step, first = trainer.train_step, trainer.state
  for state in train_loop.steps(
    island, step, first, batches, tokens=tokens, rhythm=rhythm
  ):
    trainer.exchange(state.as_extra())
    if on_step is not None:
      on_step(island)
  return island.params


def go_on(
  run: RunConfig,
  task: Task,
  trainer: Trainer,
  island: Island,
  after_step: Callable[[Island, Feed], None] | None = None,
  is_fresh: bool = False,
) -> None:
  """Runs `take_steps` on the trainer's state."""
  assert island.start is not None
  trainer.begin(island.start, island.params, is_fresh=is_fresh)

  def on_step(state: TrainState, batches: Feed) -> None:
    trainer.exchange(state.as_extra())
    if after_step is not None:
      after_step(island, batches)

  take_steps(run, task, trainer.train_step, trainer.state, island, on_step)


NAMES: dict[str, dict[str, object]] = {
  'island.train_loop': {'train': train},
  'launch.roles.island': {'go_on': go_on},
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
