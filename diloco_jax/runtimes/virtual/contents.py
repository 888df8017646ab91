"""Makes the arrays of each process of a virtual run, and deals out the devices."""

import collections
from collections.abc import Callable, Container, Iterable, Sequence
import dataclasses
import itertools
import pathlib

import jax

from diloco_jax import algorithm as A
from diloco_jax.algorithm import hoisting
from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.options import DataOptions
from diloco_jax.host import extensions
from diloco_jax.island.exchange.boundary import Boundary
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.inner_state import InnerState
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import compiling
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity.record import Stream
from diloco_jax.runs.identity.streams import Streams
from diloco_jax.runs.memory import device_memory
from diloco_jax.runs.memory import virtual_memory
from diloco_jax.runs.method import callbacks
from diloco_jax.runs.method import layout
from diloco_jax.runs.saved_models import island_health
from diloco_jax.runs.saved_models import milestones
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import progress
from diloco_jax.runtimes.virtual import conditions
from diloco_jax.runtimes.virtual import exchange
from diloco_jax.runtimes.virtual import islands
from diloco_jax.runtimes.virtual.engine import array_backend
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.syncer_host import SyncerHost
from diloco_jax.storage import described
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.syncer.store import Piece
from diloco_jax.syncer.store import Store
from diloco_jax.syncer.store import Watcher
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import running_statistics
from diloco_jax.training import sharding
from diloco_jax.training import skipping
from diloco_jax.training import starting
from diloco_jax.training import tpu_compiler
from diloco_jax.training import train_step
from diloco_jax.training.trainer import Trainer


class Contents:
  """The arrays of a run. Call `prepare` before a world uses it.

  Attributes:
    shared: The trainer of the first group of devices, which also evaluates.
    placement: Where the exchange and the syncer compute.
    trainings: The inner training of each island's newest process.
    vacant: The islands whose machine a trace has taken.
    now: Returns the simulated time.
    is_awaited: Returns whether an evaluation is about to read the parameters of a
      data-parallel job.
    last_state: The run's model state while no island has taken a step.
  """

  def __init__(
    self,
    planned: assembly.Layout,
    task: Task,
    workdir: pathlib.Path,
    writes_models: bool = True,
    keeps_islands: bool = True,
  ) -> None:
    self.writes_models = writes_models
    self._keeps_islands = keeps_islands
    self.is_awaited: Callable[[], bool] = bool
    run = self._run = planned.run
    self._planned = planned
    self._task = task
    self._workdir = workdir
    self.trainings: dict[int, islands.Training] = {}
    self._order = itertools.count(1)
    self._known_at = 0  # The recency of `last_state`.
    self.skips = skipping.SharedSkips()
    self.streams = Streams(workdir, rolls_back=True)
    self._data_of: Callable[[int], m.DataSet | None] = lambda _: None
    self.vacant: Container[int] = ()
    self.now: Callable[[], float] = float
    self.callback = callbacks.Callback(run)
    self.on_merge: Callable[[a.Merge, Sequence[PyTree]], None] = lambda *_: None
    self.placement = virtual_memory.Placement()
    self._restarts = conditions.Restarts()
    self._islands: dict[int, islands.Island] = {}
    self._watcher: Watcher | None = None  # A new syncer repeats no warning.
    # Islands with the same settings and devices share one compiled step.
    self._trainers: dict[tuple[RunConfig, jax.Device], Trainer] = {}
    self._boundaries: dict[tuple[RunConfig, Trainer], Boundary] = {}
    self._has_one_group = False
    self._devices: dict[int, list[jax.Device]] = {}  # Of the live islands.
    self.shared = self.trainer_of(run)
    start = self.initial = assembly.first_global_params(run, task, workdir)
    self._start = lambda: start
    _, extra = compiling.state_shapes(self.shared)
    self.last_state: PyTree = None
    if run.branch_from or run.init_from:
      self.last_state = model_state.read_trained(workdir, extra['state'])
    inner = InnerState(extra, None, needs_model_state=True)
    self.state_size = inner.size(can_restart=True)

  def _usable_devices(self) -> int:
    """Keeps all islands on the first group if the task's code names its devices."""
    each, groups = virtual_memory.groups(self._run, jax.local_device_count())
    if min(groups, self._run.places) > 1:
      try:
        starting.placeholders(self.step_of(1))
      except ValueError as error:
        # JAX refuses a program that names two different sets of devices.
        self._has_one_group = True
        logs.remark(
          'setup',
          'the islands take turns on the first group of devices, because the'
          f' task does not run on another: {extensions.describe_error(error)}',
        )
    return each if self._has_one_group else jax.local_device_count()

  def prepare(self, scenario: Scenario) -> None:
    """Decides where the exchange runs, and which checkpoints anything can read."""
    self._restarts = conditions.Restarts(
      scenario.faults, conditions.checkpoint_horizon_s(scenario)
    )
    self._data_of = scenario.data_of
    devices = self._usable_devices()
    compiled = self.shared.train_step.compiled
    self.placement = virtual_memory.place(
      self._planned,
      self.shared,
      devices,
      tpu_compiler.describe(compiled).temporary_bytes if compiled else 0,
      device_memory.limit(self.shared),
    )
    if self.placement.reason == virtual_memory.TOO_LARGE:
      logs.tell(
        logs.WARNING,
        f'the exchange goes through the host, which is slow, because {self.placement.reason}',
      )
    if conditions.alters_payloads(scenario) or hoisting.is_debugging():
      self.placement = self.placement._replace(has_exchange=False)
    where = compiling.devices_text(self.shared)
    _, groups = virtual_memory.groups(self._run, devices)
    if (used := min(groups, virtual_memory.islands(self._run))) > 1:
      where = f'{used} groups of {where}'
    logs.remark('setup', f'training in virtual time on {where}')

  def _groups(self, run: RunConfig, first: int) -> list[list[jax.Device]]:
    """Returns the groups of devices in turn, beginning with the one at `first`."""
    each, groups = virtual_memory.groups(run, jax.local_device_count())
    count, devices = 1 if self._has_one_group else groups, jax.local_devices()
    return [devices[(first + k) % count * each :][:each] for k in range(count)]

  def assign_devices(self, index: int) -> None:
    """Gives an island the group with the fewest live islands, unless it has one."""
    for k, island in self._islands.items():
      if island.is_released:
        self._devices.pop(k, None)
    if index not in self._devices:
      load = collections.Counter(itertools.chain(*self._devices.values()))
      groups = self._groups(overrides.of_island(self._run, index), index)
      self._devices[index] = min(groups, key=lambda x: max(load[y] for y in x))

  def trainer_of(self, run: RunConfig) -> Trainer:
    """Returns the programs for these settings on the first group of devices."""
    return self._trainer_on(run, self._groups(run, 0)[0])

  def _trainer_of_island(self, index: int) -> Trainer:
    run = overrides.of_island(self._run, index)
    devices = self._devices.get(index) or self._groups(run, index)[0]
    return self._trainer_on(run, devices)

  def _trainer_on(self, run: RunConfig, devices: list[jax.Device]) -> Trainer:
    # An island's speed and link change nothing in its steps.
    like = dataclasses.replace(run, launch=self._run.launch)
    if run.task in built_in.TASKS and (
      text := Reader(assembly.own_task(run, self._task)).text
    ):
      # Nor does its text, as long as the batches have the same form.
      text.prepare()
      assert isinstance(run.data, DataOptions)
      data = dataclasses.replace(
        run.data, path=str(text.has_chat), mixture='', eval_path=''
      )
      sources = 'data.path', 'data.mixture', 'data.eval_path'
      given = tuple(x for x in run.given if x not in sources)
      like = dataclasses.replace(like, data=data, given=given)
    key = like, devices[0]
    if key not in self._trainers:
      task = assembly.own_task(run, self._task)
      self._trainers[key] = compiling.checked_trainer(
        run,
        task,
        lambda: assembly.make_trainer(run, task, devices, self._workdir),
      ).evaluating(self.trained_state, self.mean_state)
    return self._trainers[key]

  def step_of(self, index: int) -> train_step.TrainStep:
    return self._trainer_of_island(index).train_step

  def _fragments(self, index: int) -> Exchange:
    run = overrides.of_island(self._run, index)
    trainer = self._trainer_of_island(index)
    partition, is_resident = (
      self._planned.partition,
      self.placement.has_exchange,
    )
    if (key := (run, trainer)) not in self._boundaries:
      design = layout.design(run, partition)._replace(is_simulated=is_resident)
      is_full = self.placement.reason == virtual_memory.TOO_LARGE
      has_memory = sharding.has_own_memory(trainer.mesh.devices.flat)
      offloads = run.mesh.offload or (is_full and has_memory)
      self._boundaries[key] = Boundary(
        partition, design, trainer.param_shardings, offloads=offloads
      )
    made = (
      exchange.Resident(partition, self._boundaries[key])
      if is_resident
      else assembly.make_fragments(self._planned, self._boundaries[key])
    )
    made.assign(index)
    return made

  def _last_known_state(self) -> PyTree:
    """Returns the model state with which a newcomer starts if no peer sends one."""
    like = self.shared.model.state_shapes
    newest = max((x.recency for x in self.trainings.values()), default=0)
    if newest > self._known_at and jax.tree.leaves(like):
      # These islands were still training during the last two steps of all.
      since = max(0, newest - 2 * len(self.trainings))
      recent = {
        k: x.standing for k, x in self.trainings.items() if x.recency > since
      }
      state = self.trainings[island_health.healthy(recent)[0]].extra['state']
      copy = model_state.on_host(state)
      self.last_state = named.restored(model_state.with_keys(like), copy)
      self._known_at = newest
    return self.last_state

  def _training(self, index: int) -> islands.Training:
    step = self.step_of(index)
    _, fresh = starting.placeholders(step)
    state = self._last_known_state()
    if state is not None:
      fresh['state'] = step.model.put_state(state)
    own = overrides.of_island(self._run, index)
    task = assembly.own_task(own, self._task)
    data = self._data_of(index)
    made = islands.Training(
      step,
      task,
      fresh,
      self.skips,
      self._planned.settings,
      self._order,
      follows_trace=self._run.follows_trace,
      watch=lambda feed, position: self.streams.watch(
        feed, own, task, Stream(index, position, data.key if data else '')
      ),
    )
    self.trainings[index] = made
    return made

  def island(
    self, index: int, saved: array_backend.SavedIsland | None
  ) -> islands.Island:
    if (before := self._islands.get(index)) and before.is_released:
      before.params = None  # The run's result has its successor's.
    self.assign_devices(index)
    self._islands[index] = islands.Island(
      self._start,
      self._fragments(index),
      self._training(index),
      saved,
      overlaps=lambda: not (hoisting.is_debugging() or self.is_awaited()),
      keeps_params=self._keeps_islands,
      keeps_checkpoint=lambda: self._restarts.may_read(index, self.now()),
    )
    return self._islands[index]

  def syncer(self, saved: Sequence[Piece] | None) -> array_backend.ArraySyncer:
    store: Store = assembly.make_store(self._planned, self._task, self._workdir)
    store.watcher = self._watcher = self._watcher or store.watcher
    store.on_merge = lambda *merge: self.on_merge(*merge)
    made = array_backend.ArraySyncer(store, self._start, saved)
    if self.placement.has_exchange:
      device = self.shared.mesh.devices.flat[0]
      made = exchange.ResidentSyncer(store, self._start, saved, device)
      made.receiver = lambda index: self._islands[index].resident
    made.keeps_snapshot = lambda: self._restarts.may_read_snapshot(self.now())
    return made

  def trained_state(self) -> PyTree:
    """Returns the model state of the healthy island with the most steps."""
    standings = {k: x.standing for k, x in self.trainings.items()}
    if not any(x.steps for x in standings.values()):
      return self.last_state
    present = {k: x for k, x in standings.items() if k not in self.vacant}
    if any(x.steps for x in present.values()):
      standings = present
    return self.trainings[island_health.healthy(standings)[0]].extra['state']

  def mean_state(self, indices: Iterable[int] = ()) -> PyTree:
    """Returns the mean model state of these islands, or of all, or else None."""
    found = (self.trainings.get(k) for k in indices or self.trainings)
    return running_statistics.mean_of(
      (x.standing.steps, x.extra['state'])
      for x in found
      if x and x.standing.steps
    )

  def export(self, syncer: SyncerHost) -> PyTree:
    """Writes the global model and what a branch needs; returns the former."""
    assert isinstance(syncer.contents, array_backend.ArraySyncer)
    store, run_dir = syncer.contents.store, RunDir(self._workdir)
    if not self.writes_models:
      return store.parameters(self.shared.param_shapes)
    notes = progress.notes(progress.of_syncer(self._run, syncer.state))
    pieces = store.copies()
    outer = milestones.outer_by_name(enumerate(x.outer for x in pieces))
    if outer and self._run.checkpoint.every_s:  # Snapshots are only simulated.
      described.save(run_dir.outer, outer, notes)
    if self.placement.has_exchange:
      digests = [A.tree_digest(x.theta) for x in pieces]
      notes |= progress.alias_notes(digests, syncer.contents.digests())
    params = store.parameters(self.shared.param_shapes)
    parameters.save(run_dir.model, params, notes)
    model_state.save_trained(
      self._workdir, self.trained_state(), self.mean_state()
    )
    return params
