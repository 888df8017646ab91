"""The island's role, for its first process and for those that follow it."""

from collections.abc import Callable, Iterator, Sequence
import contextlib
import dataclasses
import functools
import json
import pathlib
import time
from typing import Any, NamedTuple

import jax

from diloco_jax.config import metrics as metrics_lib
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import feed
from diloco_jax.errors import UserError
from diloco_jax.host import xla
from diloco_jax.host.clock import Clock
from diloco_jax.host.priority import aside
from diloco_jax.island import train_loop
from diloco_jax.island.checkpoints import Keeper
from diloco_jax.island.follower import Follower
from diloco_jax.island.hook import Island
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.multihost import group
from diloco_jax.island.rhythm import Rhythm
from diloco_jax.migrations.settings import UNDIVIDED_RUNS
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island.state import UNHEALTHY
from diloco_jax.protocol.settings import RECONFIGURED
from diloco_jax.protocol.settings import Settings
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import client
from diloco_jax.roles import compiling as compiling_lib
from diloco_jax.roles import island_evaluation
from diloco_jax.roles import multihost
from diloco_jax.roles.backoff import Restarts
from diloco_jax.roles.recorder import Recorder
from diloco_jax.roles.recorder import open_metrics
from diloco_jax.roles.recorder import sealing_of
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import kernels
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.identity.record import Stream
from diloco_jax.runs.identity.streams import Streams
from diloco_jax.runs.method import layout
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.sites import connection
from diloco_jax.sites import trained_state
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.metrics import DataTimes
from diloco_jax.telemetry.metrics import MetricsWriter
from diloco_jax.training import starting
from diloco_jax.training import utilization
from diloco_jax.training import validation
from diloco_jax.training.profiling import Profile
from diloco_jax.training.train_state import TrainState
from diloco_jax.training.train_step import TrainStep
from diloco_jax.training.trainer import Trainer
from diloco_jax.transport import attachments
from diloco_jax.transport import base as transport

_NO_LOCK = contextlib.nullcontext()
_Chore = trained_state.Offers | island_evaluation.Schedule


class Found(NamedTuple):
  """Which checkpoint an island came from."""

  number: int
  step: int
  on_devices: bool = False  # Every process has read its own shards.


class _Parts(NamedTuple):
  """An island that is compiled and restored, but has not joined the run."""

  trainer: Trainer
  island: Island
  inner: InnerState
  found: Found | None
  chores: list[_Chore]  # It is filled once the island has joined.


@dataclasses.dataclass(frozen=True, kw_only=True)
class Context:
  """What one incarnation of an island starts with, in any runtime."""

  run: RunConfig  # The syncer's, with this island's own settings.
  task: Task
  index: int  # The index to ask for, or -1 for any.
  workdir: pathlib.Path | None  # None: no event log, metrics or checkpoints.
  endpoint: transport.Endpoint
  clock: Clock
  run_id: str  # Distinguishes this run's checkpoints from those of others.
  should_leave: Callable[[], str]  # A reason makes the island leave.
  devices: Sequence[jax.Device] | None = None  # None: all local devices.
  peers: group.Peers = group.ALONE  # The island's other processes.
  launched: float | None = None  # When the process started, on the wall clock.
  shares_core: bool = False  # If so, it starts up at a lower CPU priority.
  # Held while the island compiles and restores its checkpoint.
  compiling: contextlib.AbstractContextManager[object] = _NO_LOCK
  on_ready: Callable[[], None] = lambda: None  # After compiling.
  # Called after each step, and while parameters arrive.
  on_step: Callable[[], None] = lambda: None
  # Called before the first step.
  on_training: Callable[[Island, feed.Feed], None] = lambda *_: None
  is_outage: Callable[[], bool] = bool  # See `feed.WorkerFeed`.
  # Whether its data differs from the run's. None: if it has its own source.
  has_own_data: bool | None = None
  may_evaluate: bool = True
  evaluates_finally: bool = True  # Otherwise, its launcher sees to that.
  is_invited: bool = False
  supplied: pathlib.Path | None = None  # The files that the syncer has sent.
  # Returns a folder with the model state of a syncer on another disk.
  fetch_model_state: Callable[[], pathlib.Path] | None = None
  # Records what it reads, if the run's launcher has started it.
  streams: Streams = dataclasses.field(default_factory=Streams)

  @functools.cached_property
  def data(self) -> IslandData:
    """The record of this island's data."""
    return IslandData(
      self.run,
      self.task,
      is_invited=self.is_invited,
      has_own_data=self.has_own_data,
    )


@dataclasses.dataclass
class Outcome:
  """How an island's run ended."""

  reason: str
  steps: int
  params: PyTree
  given_up_after: int = 0  # Consecutive failures, if it is not restarted.


def run_with_restarts(
  context: Context, renew: Callable[[], Context]
) -> Outcome:
  """Runs an island, and restarts it when its loss or parameters are not finite.

  An island of several processes is left for its launcher to restart.

  Args:
    context: The first incarnation's context.
    renew: Returns the context of the next one, with a new endpoint.

  Returns:
    The outcome of the last incarnation.
  """
  restarts = Restarts(context.run.launch.restart)

  def on_step() -> None:
    restarts.works(time.monotonic())
    context.on_step()

  while True:
    restarts.started()
    outcome = run_incarnation(dataclasses.replace(context, on_step=on_step))
    if outcome.reason == RECONFIGURED and context.peers.is_alone:
      logs.tell('ended', "restarting, because the run's settings have changed")
      outcome.params = None
      context = renew()
      continue
    if outcome.reason != UNHEALTHY:
      return outcome
    outcome.params = None  # Frees the device for the next incarnation.
    context.endpoint.close()
    planned = restarts.died(time.monotonic())
    if planned.at_s is None or not context.peers.is_alone:
      outcome.given_up_after = planned.deaths
      return outcome
    if not context.should_leave():
      wait_s = max(0.0, planned.at_s - time.monotonic())
      logs.tell(
        logs.WARNING,
        f'{_name(context.index)}: its loss or its parameters are not finite; '
        f'restarting in {wait_s:.1f} s (consecutive failures: '
        f'{planned.deaths})',
      )
      time.sleep(wait_s)
    if context.should_leave():
      return outcome
    context = renew()


def run_incarnation(context: Context) -> Outcome:
  """One island from compiling to leaving. It is closed even after an error.

  Raises:
    UserError: the syncer refuses it, or its checkpoints are another run's.
  """
  context = _with_attachments(context)
  with contextlib.ExitStack() as closing:
    closing.callback(context.endpoint.close)
    with context.compiling, xla.caching_small_programs():
      stopwatch = Stopwatch(context.launched)
      prepare = _Preparation(context, stopwatch, closing).run
      parts = aside(prepare) if context.shares_core else prepare()
    context.streams.begin(
      context.index, context.task, parts.trainer.batch_shapes
    )
    closing.callback(context.streams.end)
    context.on_ready()
    _warn_of_old_sharding(context)
    _join(context, parts, stopwatch)
    island = parts.island
    with _profiled(context.run, island, context.workdir) as profile:
      if not island.should_stop:
        _train(context, parts, profile)
    context.peers.order(group.STOP, reason=island.stop_reason)
  return Outcome(island.stop_reason, island.finished_step, island.params)


def _with_attachments(context: Context) -> Context:
  """Returns a context whose endpoint can also send evaluations and model state."""
  endpoint = context.endpoint
  if _evaluates(context):
    endpoint = connection.Complete(endpoint, keeps_model=True)
  elif not _offers_model_state(context):
    return context
  sender = attachments.Sender(endpoint)
  return dataclasses.replace(context, endpoint=sender)


def _join(context: Context, parts: _Parts, stopwatch: 'Stopwatch') -> None:
  """Waits until the island may train, and opens its metrics."""
  island = parts.island
  _tell_stage(context, 'joining the run')
  client.join(island, None, _arriving(context))
  stopwatch.lap('join_s')
  logs.name_island(island.index)
  stopwatch.write(context.workdir, context.index, island, context.clock)
  writer = _metrics(context, parts.trainer)
  island.log_to(writer, brief=context.run.metrics.brief)


def _close(island: Island) -> None:
  """Closes an island, which has already left the run unless something raised."""
  # A failure here must not replace the error that has ended the training.
  with contextlib.suppress(Exception), contextlib.closing(island):
    # The last step may have donated the parameters: there is nothing to save.
    island.leave('failed', saves=False)


def _evaluates(context: Context) -> bool:
  return context.may_evaluate and (
    context.data.is_site
    or assembly.evaluates_on_island(context.run, context.task)
  )


def _offers_model_state(context: Context) -> bool:
  run = context.run
  _, state = validation.init_shapes(context.task, jax.random.key(run.seed))
  return bool(jax.tree.leaves(state))


class _Preparation:
  """Compiles the training step, and then restores the island.

  An island that rejoins is restored first, so that it downloads the model while it
  compiles. It is kept in `_early` until the step is compiled.
  """

  def __init__(
    self,
    context: Context,
    stopwatch: 'Stopwatch',
    closing: contextlib.ExitStack,
  ):
    self._context = context
    self._closing = closing
    self._recorder = _recorder(context, closing)
    self._stopwatch = stopwatch
    self._early: _Parts | None = None

  def run(self) -> _Parts:
    run, task = self._context.run, self._context.task
    trainer = compiling_lib.checked_trainer(
      run, task, self._make_trainer, self._prefetch
    )
    parts = self._early or self._restore(trainer)
    if trainer.offloads:
      parts.island.offload()
    self._stopwatch.lap('compile_s')
    # A kernel that has failed to compile leads to another trainer.
    return parts._replace(trainer=trainer)

  def _make_trainer(self) -> Trainer:
    context = self._context
    trainer = assembly.make_trainer(
      context.run, context.task, context.devices, context.workdir
    )
    _tell_stage(context, f'compiling for {compiling_lib.devices_text(trainer)}')
    if choice := kernels.attention(context.run, context.task, trainer.mesh):
      _tell_stage(context, str(choice))
    return trainer

  def _prefetch(self, trainer: Trainer) -> None:
    if self._early is None and _rejoins_alone(self._context):
      self._early = self._restore(trainer)
      self._early.island.prefetch()

  def _restore(self, trainer: Trainer) -> _Parts:
    self._stopwatch.lap('compile_s')
    parts, extra = _made(self._context, trainer, self._recorder, self._closing)
    self._stopwatch.lap('restore_s')
    parts.island.warm_up(parts.island.params, extra)
    self._stopwatch.lap('warm_up_s')
    return parts


def _rejoins_alone(context: Context) -> bool:
  """Whether the island's state is known to fit, and no other host must follow."""
  return (
    context.peers.is_alone
    and context.workdir is not None
    and RunDir(context.workdir).starts(context.index).exists()
  )


def _name(index: int) -> str:
  return f'island {index}' if index >= 0 else 'island'


def _tell_stage(context: Context, stage: str) -> None:
  """Says what start-up is doing; of islands in one process, only the first."""
  if context.index <= 0 or context.run.launch.runtime != 'threads':
    who = _name(context.index)
    logs.tell('starting', f'starting {who}: {stage}', {'stage': stage})


def _arriving(context: Context) -> Callable[[], str]:
  """What is asked while an island joins: parameters that come are progress."""
  seen = 0

  def look() -> str:
    nonlocal seen
    got = context.endpoint.traffic().bulk_in
    if got != seen:
      seen = got
      context.on_step()
    return context.should_leave()

  return look


def _recorder(
  context: Context, closing: contextlib.ExitStack
) -> Recorder | None:
  if context.workdir is None:
    return None
  path = RunDir(context.workdir).tape_of(island_name(context.index))
  sealing = sealing_of(context.run)
  clock = context.clock
  # An island whose log has failed trains on.
  made = Recorder(path, clock, lambda _: None, waits=False, sealing=sealing)
  return closing.enter_context(contextlib.closing(made))


def _made(
  context: Context,
  trainer: Trainer,
  journal: Recorder | None,
  closing: contextlib.ExitStack,
) -> tuple[_Parts, PyTree]:
  """Returns the island, new or restored, and the state on its devices."""
  workdir, index = context.workdir, context.index
  run_id, peers = context.run_id, context.peers
  planned = assembly.layout(context.run, trainer.param_shapes)
  keeper, restored = None, None
  if workdir is not None:
    keeper = checkpoints.open_keeper(planned, workdir, index, run_id, peers)
    if keeper is not None:
      closing.callback(keeper.close)
    who = island_name(index)
    existing = checkpoints.open_existing(planned, workdir, who, run_id)
    if existing is not None and existing.numbers:
      _tell_stage(context, 'restoring its checkpoint')
      reader = keeper or Keeper(existing, peers)
      restored = reader.restore(
        *compiling_lib.state_shapes(trainer), on_devices=True
      )
  if restored is not None and restored.on_devices:
    params, extra = restored.params, restored.extra
  else:
    peers.order(group.INIT)
    params, extra = starting.placeholders(trainer.train_step)
  state = extra if restored is None else restored.extra
  inner = InnerState(state, keeper, peers, needs_model_state=True)

  def initial() -> PyTree:
    run = warm_start.located(context.run)
    return assembly.initial_params(run, context.task, workdir)

  chores: list[_Chore] = []
  closing.callback(chores.clear)  # They would keep the trainer's memory alive.
  island: Island = client.new_island(
    planned,
    context.endpoint,
    params,
    put=group.putter(peers, trainer.put, trainer.param_shardings),
    shardings=trainer.param_shardings,
    index=index,
    clock=context.clock,
    setup=client.Setup(
      samples_per_step=trainer.batch_rows,
      borrows=context.data.borrows,
      data=context.data.data,
      sources=context.data.sources,
      source_keys=context.data.source_keys,
      inner=inner,
      restored=restored,
      journal=journal,
      initial=initial if assembly.makes_start(planned) else None,
      peers=peers,
      should_leave=context.should_leave,
      on_idle=lambda: _do_chores(context, island, chores),
      on_complete=lambda: _finish(chores),
    ),
  )
  closing.callback(_close, island)
  # Of the rest nothing is kept: it is as large as all that is trained.
  found = restored and Found(
    restored.number, restored.machine.step, restored.on_devices
  )
  return _Parts(trainer, island, inner, found, chores), extra


def _warn_of_old_sharding(context: Context) -> None:
  run = context.run
  data = context.data
  is_undivided = data.reader.is_declared and not data.is_divided
  if is_undivided and data.is_own and run.lanes > 1:
    logs.tell(
      logs.WARNING,
      f'{_name(context.index)} skips some of its rows and repeats others, because'
      f' {UNDIVIDED_RUNS} divides all data into'
      f' {run.lanes} shards. To read every row, start a new run with'
      ' init_from set to this one',
    )


class Stopwatch:
  """What the start of an island is made of."""

  def __init__(self, launched: float | None):
    self._last = time.time()
    self._parts: dict[str, float] = {}
    if launched is not None:
      self._parts['start_s'] = round(self._last - launched, 3)

  def lap(self, name: str) -> None:
    """What took the time since the last one."""
    now = time.time()
    self._parts[name] = round(self._parts.get(name, 0.0) + now - self._last, 3)
    self._last = now

  def write(
    self, workdir: pathlib.Path | None, index: int, island: Island, clock: Clock
  ) -> None:
    """Into the run folder, if there is one and the island has begun."""
    if workdir is None or island.start is None:
      return
    path = RunDir(workdir).starts(index)
    row = {
      't_s': round(clock.now(), 3),
      'incarnation': island.incarnation,
      'entry': island.entry,
      **self._parts,
    }
    with contextlib.suppress(OSError):
      path.parent.mkdir(parents=True, exist_ok=True)
      with path.open('a', encoding='utf-8') as out:
        out.write(json.dumps(row) + '\n')


@contextlib.contextmanager
def _profiled(
  run: RunConfig, island: Island, workdir: pathlib.Path | None
) -> Iterator[Profile | None]:
  """The profile that this island is to make; None for most."""
  steps = metrics_lib.steps_of(run.metrics.profile_steps)
  if steps is None or island.index != run.metrics.profile_island:
    yield None
    return
  if workdir is None:
    logs.tell(logs.WARNING, 'no profile: this island has no --workdir')
    yield None
    return
  folder = RunDir(workdir).profile(island.index)
  profile = Profile(steps, folder, island.finished_step)
  profile.before_step(island.finished_step)
  with contextlib.closing(profile):
    yield profile


def _chores(context: Context, trainer: Trainer, island: Island) -> list[_Chore]:
  """Returns what the island does for the run between steps and at the end."""
  sender = context.endpoint
  if not isinstance(sender, attachments.Sender):
    return []
  chores: list[_Chore] = []
  if _offers_model_state(context):
    chores.append(
      trained_state.Offers(context.run, island, sender, context.workdir)
    )
  if _evaluates(context):
    schedule = island_evaluation.Schedule(
      context.run,
      context.task,
      trainer.evaluating(lambda: island.extra['state']),
      island,
      sender=sender,
      peers=context.peers,
      on_progress=context.on_step,
      should_leave=context.should_leave,
      site=context.data.site_key(island.index) if context.data.is_site else '',
      workdir=context.workdir,
      evaluates_finally=context.evaluates_finally,
    )
    schedule.begin()
    chores.append(schedule)
  return chores


def _do_chores(context: Context, island: Island, chores: list[_Chore]) -> None:
  context.on_step()
  if not island.should_stop:
    for chore in chores:
      chore.after_step()


def _finish(chores: list[_Chore]) -> None:
  for chore in chores:
    chore.finish()


def _release(context: Context, island: Island) -> None:
  """Leaves the run if that is due, or else lets all processes take a step."""
  reason = context.should_leave()
  if reason and not island.should_stop:
    island.leave(reason)
  if not island.should_stop:
    context.peers.order(
      group.GO_ON, samples=island.turns_to, progress=island.run_progress
    )


_ENTRIES = {
  m.FRESH: 'starting from the initial parameters',
  m.OWN_CHECKPOINT: 'resuming from its checkpoint and the newer fragments',
  m.PEER_STATE: "rejoining with a peer's optimizer state",
  m.PARAMETERS_ONLY: 'rejoining with a fresh optimizer state',
}


def _say_how(island: Island, found: Found | None) -> None:
  """How this island got its state, for people."""
  assert island.start is not None
  what = _ENTRIES[island.entry]
  if found is not None and island.entry == m.OWN_CHECKPOINT:
    what += f' (checkpoint {found.number}, step {found.step})'
  start = island.start
  logs.tell(
    'began',
    f'island {island.index}, incarnation {island.incarnation}: {what}; '
    f'global step {start.global_step}, first sample {start.samples.begin}',
    {
      'incarnation': island.incarnation,
      'entry': island.entry,
      'global_step': start.global_step,
    },
  )


def _metrics(context: Context, trainer: Trainer) -> MetricsWriter | None:
  if context.workdir is None:
    return None
  run, who = context.run, island_name(context.index)
  writer = open_metrics(context.workdir, who, run.metrics.tensorboard)
  writer.derived = utilization.meter(
    trainer, run.inner.accumulate, run.mesh.peak_tflops
  )
  return writer


def _last_known_state(context: Context, island: Island, like: PyTree) -> PyTree:
  """Returns the model state for an island that no peer has given one, or None."""
  has_trained, state = island.entry == m.PARAMETERS_ONLY, None
  if has_trained and context.fetch_model_state is not None:
    with contextlib.suppress(UserError, OSError):  # The warning below says so.
      state = model_state.read_supplied(context.fetch_model_state(), like)
  if state is None and context.workdir is not None:
    state = model_state.read_trained(context.workdir, like)
  if state is None and context.supplied is not None:
    state = model_state.read_supplied(context.supplied, like)
  if state is None and has_trained:
    logs.tell(
      logs.WARNING,
      f'island {island.index} starts from the initial model state, because neither'
      ' a peer nor the syncer has a trained one; lower checkpoint.every_s to let'
      ' the syncer keep it sooner',
    )
  return state


def _first_state(context: Context, parts: _Parts) -> TrainState:
  """Starts all hosts from the checkpoint, a peer or nothing, as `entry` says."""
  trainer, island, inner, found, _ = parts
  assert island.start is not None
  _, like = compiling_lib.state_shapes(trainer)
  is_own = found is not None and island.entry in (m.FRESH, m.OWN_CHECKPOINT)
  is_fresh = not is_own and island.entry != m.PEER_STATE
  peers = context.peers
  state = None if inner.is_donated else inner.model_state
  if is_fresh and state is None and jax.tree.leaves(like['state']):
    state = _last_known_state(context, island, like['state'])
  if state is not None:
    group.give_model_state(peers, state, like['state'])
  is_on_mesh = is_own and found.on_devices
  if is_fresh:
    inner.value = (
      None  # This frees the placeholder, or a checkpoint that is too old.
    )
  start = dataclasses.replace(island.start, entry=island.entry)
  group.begin(peers, start, None if is_on_mesh else inner.value, like, is_fresh)
  first = starting.first_state(
    trainer.train_step,
    start,
    island.params,
    inner.value,
    is_on_mesh=is_on_mesh,
    model_state=state,
  )
  inner.value = first.as_extra()
  return first


def _train(context: Context, parts: _Parts, profile: Profile | None) -> None:
  """Takes the steps of a joined island."""
  trainer, island, _, found, chores = parts

  def after_step(*_: object) -> None:
    if profile is not None:
      profile.before_step(island.finished_step)
    _do_chores(context, island, chores)
    _release(context, island)

  def watch(batches: feed.Feed, position: Position) -> None:
    data = context.data.data
    stream = Stream(island.index, position, data.key if data else '')
    context.streams.watch(batches, context.run, context.task, stream)
    context.on_training(island, batches)

  _say_how(island, found)
  state = _first_state(context, parts)
  chores.extend(_chores(context, trainer, island))
  island.wait_for_samples(state.as_extra())
  _release(context, island)
  step = trainer.train_step
  take_steps(
    context.run,
    context.task,
    step,
    state,
    island,
    after_step,
    watch,
    is_outage=context.is_outage,
  )


def _enough_batches(
  settings: Settings, step: TrainStep, start: m.Start
) -> int | None:
  """Returns after how many more batches they may end, or None if they must not."""
  if not settings.shares_budget:
    return None
  earlier = start.samples.begin // validation.rows(step.batch_shapes)
  return settings.own_steps - earlier


def take_steps(
  run: RunConfig,
  task: Task,
  step: TrainStep,
  first: TrainState,
  island: Island | Follower,
  after_step: Callable[[TrainState, feed.Feed], None] = lambda *_: None,
  watch: Callable[[feed.Feed, Position], None] = lambda *_: None,
  *,
  is_outage: Callable[[], bool] = bool,
) -> None:
  """Trains from the position that the syncer has assigned, until the island stops."""
  start = island.start
  floor_s = run.launch.step_floor_ms / 1000 / run.launch.speed
  settings = assembly.layout(run, step.model.param_shapes).settings
  opened, position = Reader(task).open_at_start(start, settings)
  batches = feed.start(opened, run.data.workers, run.data.stall_s, is_outage)
  watch(batches, position)
  island.data_times = lambda: DataTimes(
    batches.wait_s, batches.work_s, batches.restarts
  )
  if isinstance(island, Island):  # The other processes follow its plans.
    island.rhythm = Rhythm(
      floor_s, floor_s * island.index / run.islands, run.launch.speed
    )
  with contextlib.closing(batches):
    for state in train_loop.steps(
      island,
      step,
      first,
      batches,
      tokens=lambda batch: validation.batch_tokens(task, batch),
      enough=_enough_batches(settings, step, start),
    ):
      after_step(state, batches)


def _prepare_follower(
  run: RunConfig, task: Task, link: group.Link, workdir: pathlib.Path | None
) -> tuple[Trainer, Follower]:
  make = functools.partial(assembly.make_trainer, run, task, workdir=workdir)
  trainer = compiling_lib.checked_trainer(run, task, make)
  planned = assembly.layout(run, trainer.param_shapes)
  params_like, extra_like = compiling_lib.state_shapes(trainer)
  return trainer, Follower(
    link,
    layout.make_boundary(
      planned, trainer.param_shardings, offloads=trainer.offloads
    ),
    params=params_like,
    extra=extra_like,
    init=functools.partial(starting.placeholders, trainer.train_step),
    put=trainer.put,
    on_lost=multihost.on_lost,
  )


def follow(
  run: RunConfig,
  task: Any,
  link: group.Link,
  shares_core: bool = False,
  workdir: pathlib.Path | None = None,
  is_outage: Callable[[], bool] = bool,
) -> str:
  """Train as process 0 does, to the end of its island.

  Args:
    run: as process 0 has it.
    task: likewise.
    link: to process 0.
    shares_core: with islands that may be training: its start gives way.
    workdir: the run directory, if this host has it.
    is_outage: See `feed.WorkerFeed`.

  Returns:
    Why the island has ended, as process 0 says.

  Raises:
    UserError: mesh or batch do not fit; process 0 says the same.
  """
  prepare = functools.partial(_prepare_follower, run, task, link, workdir)
  trainer, follower = aside(prepare) if shares_core else prepare()
  follower.evaluate = functools.partial(
    island_evaluation.follow,
    trainer.evaluating(follower.trained_state),
    task,
    link,
  )
  follower.join()
  if follower.start is not None:
    step = trainer.train_step
    state = starting.first_state(
      step,
      follower.start,
      follower.params,
      follower.given,
      model_state=follower.model_state,
    )
    follower.given = None
    follower.wait_for_samples(state.as_extra())
    take_steps(run, task, step, state, follower, is_outage=is_outage)
  return follower.stop_reason
