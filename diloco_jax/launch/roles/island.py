"""The island's role, for its first process and for those that follow it."""

from collections.abc import Callable, Iterator, Sequence
import contextlib
import json
import pathlib
import time
from typing import Any, NamedTuple

import jax

from diloco_jax.config import metrics as metrics_lib
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import feed
from diloco_jax.data.samples import Lease
from diloco_jax.errors import UserError
from diloco_jax.island import train_loop
from diloco_jax.island import validation
from diloco_jax.island.checkpoints import Keeper
from diloco_jax.island.device_ops import Boundary
from diloco_jax.island.hook import Island
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.follower import Follower
from diloco_jax.island.profiling import Profile
from diloco_jax.island.trainer import Trainer
from diloco_jax.launch import assembly
from diloco_jax.launch import client
from diloco_jax.launch.priority import aside
from diloco_jax.launch.roles import multihost
from diloco_jax.launch.roles.recorder import Recorder
from diloco_jax.launch.roles.recorder import open_metrics
from diloco_jax.launch.rundir import checkpoints
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.runtime.clock import Clock
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.metrics import DataTimes
from diloco_jax.telemetry.metrics import IslandMetrics
from diloco_jax.telemetry.run_dir import RunDir
from diloco_jax.telemetry.run_dir import island_name
from diloco_jax.transport import base as transport


class Found(NamedTuple):
  """Which checkpoint an island came from."""

  number: int
  step: int
  on_devices: bool = False  # Every process has read its own shards.


class Outcome:
  """How an island's run ended."""

  def __init__(self, reason: str, steps: int, params: Any):
    self.reason = reason
    self.steps = steps
    self.params = params


def run_island(
  run: RunConfig,
  task: Any,
  *,
  index: int,
  workdir: pathlib.Path | None,
  endpoint: transport.Endpoint,
  clock: Clock,
  devices: Any = None,
  on_ready: Callable[[Trainer], None] | None = None,
  should_leave: Callable[[], str] | None = None,
  on_step: Callable[[], None] | None = None,
  run_id: str = '',
  launched: float | None = None,
  shares_core: bool = False,
  peers: group.Peers = group.ALONE,
) -> Outcome:
  """One island from compiling to leaving.

  Args:
    run: of the syncer, with this island's own fields.
    task: what is trained.
    index: wanted; -1: any.
    workdir: for tape and metrics; None: none are written.
    endpoint: to the syncer.
    clock: of the run.
    devices: of this island; None: all local ones.
    on_ready: called when everything is compiled, before joining.
    should_leave: asked after each step; a reason makes the island leave.
    on_step: called after each step, and while parameters arrive.
    launched: wall-clock time at which the process was started.
    run_id: tells this run's checkpoints from those of others.
    shares_core: with islands that may be training: its start gives way.
    peers: the other processes of this island.

  Raises:
    UserError: the syncer refuses it, or its checkpoints are another run's.
  """
  parts = Stopwatch(launched)
  recorder = _recorder(workdir, index, clock)

  def begin() -> tuple[Trainer, Island, InnerState, Found | None]:
    trainer = _compiled(run, task, index, devices)
    parts.lap('compile_s')
    island, inner, found = _made(
      run, trainer, index, workdir, endpoint, clock, run_id, recorder, peers,
      assembly.borrows(run, task),
    )  # fmt: skip
    parts.lap('restore_s')
    island.warm_up(island.params, _on_devices(trainer, inner, found))
    parts.lap('warm_up_s')
    return trainer, island, inner, found

  trainer, island, inner, found = aside(begin) if shares_core else begin()
  if on_ready is not None:
    on_ready(trainer)
  _tell_stage(run, index, 'joining the run')
  client.join(island, None, _arriving(endpoint, should_leave, on_step))
  parts.lap('join_s')
  logs.name_island(island.index)
  parts.write(workdir, index, island, clock)
  metrics = _metrics(run, island, workdir, island_name(index), clock)
  with _profiled(run, island, workdir) as profile:
    after_step = _after_step(metrics, on_step, should_leave, peers, profile)
    if not island.should_stop:
      _take_inner_state(trainer, island, inner, found, peers)
      _train(run, task, trainer, island, found, after_step)
  peers.order(group.STOP, reason=island.stop_reason)
  _close(metrics, recorder)
  return Outcome(island.stop_reason, island.finished_step, island.params)


def _compiled(
  run: RunConfig, task: Task, index: int, devices: Sequence[jax.Device] | None
) -> Trainer:
  trainer = assembly.make_trainer(run, task, devices)
  _tell_stage(run, index, f'compiling for {_devices_text(trainer)}')
  trainer.compile(assembly.first_batch(task))
  return trainer


def _on_devices(
  trainer: Trainer, inner: InnerState, found: Found | None
) -> PyTree:
  """Returns the inner state that is on the devices before joining."""
  return (
    inner.value if found is not None and found.on_devices else trainer.extra
  )


def _tell_stage(run: RunConfig, index: int, stage: str) -> None:
  """Says what start-up is doing; of islands in one process, only the first."""
  if index <= 0 or run.launch.runtime != 'threads':
    who = f'island {index}' if index >= 0 else 'island'
    logs.tell('starting', f'starting {who}: {stage}', {'stage': stage})


def _devices_text(trainer: Trainer) -> str:
  devices: list[jax.Device] = list(trainer.mesh.devices.flat)
  first, plural = devices[0], 's' if len(devices) > 1 else ''
  kind = (
    '' if first.device_kind == first.platform else f' ({first.device_kind})'
  )
  return f'{len(devices)} {first.platform.upper()} device{plural}{kind}'


def state_shapes(trainer: Trainer) -> tuple[PyTree, PyTree]:
  """Returns the parameters and the inner state as shapes with shardings."""
  params, optimizer, state = trainer.carry
  return params, {**trainer.extra, 'optimizer': optimizer, 'state': state}


def _arriving(
  endpoint: transport.Endpoint,
  should_leave: Callable[[], str] | None,
  on_progress: Callable[[], None] | None,
) -> Callable[[], str]:
  """What is asked while an island joins: parameters that come are progress."""
  seen = 0

  def look() -> str:
    nonlocal seen
    got = endpoint.traffic().bulk_in
    if got != seen and on_progress is not None:
      seen = got
      on_progress()
    return should_leave() if should_leave is not None else ''

  return look


def _close(metrics: IslandMetrics | None, recorder: Recorder | None) -> None:
  for written in filter(None, (metrics, recorder)):
    written.close()


def _recorder(
  workdir: pathlib.Path | None, index: int, clock: Clock
) -> Recorder | None:
  if workdir is None:
    return None
  path = RunDir(workdir).tape_of(island_name(index))
  return Recorder(path, clock, _ignore, waits=False)


def _made(
  run: RunConfig,
  trainer: Trainer,
  index: int,
  workdir: pathlib.Path | None,
  endpoint: transport.Endpoint,
  clock: Clock,
  run_id: str,
  recorder: Recorder | None,
  peers: group.Peers,
  borrows: bool,
) -> tuple[Island, InnerState, Found | None]:
  """The island, new or from its checkpoint."""
  planned = assembly.layout(run, trainer.param_shapes)
  keeper, restored = None, None
  if workdir is not None:
    keeper = checkpoints.open_keeper(planned, workdir, index, run_id, peers)
    who = island_name(index)
    existing = checkpoints.open_existing(planned, workdir, who, run_id)
    if existing is not None and existing.numbers:
      _tell_stage(run, index, 'restoring its checkpoint')
      reader = keeper or Keeper(existing, peers)
      restored = reader.restore(*state_shapes(trainer), on_devices=True)
  if restored is not None and restored.on_devices:
    params = restored.params  # The initial values are never made.
  else:
    peers.order(group.INIT, params=True)
    params = trainer.init(random=False)
  inner = InnerState(
    trainer.extra if restored is None else restored.extra, keeper, peers
  )
  island = client.make_island(
    planned,
    endpoint,
    params,
    put=group.putter(peers, trainer.put, trainer.param_shardings),
    shardings=trainer.param_shardings,
    index=index,
    clock=clock,
    journal=recorder,
    samples_per_step=trainer.batch_rows,
    borrows=borrows,
    extra=inner.value,
    inner=inner,
    restored=restored,
    peers=peers,
  )
  # Of the rest nothing is kept: it is as large as all that is trained.
  found = restored and Found(
    restored.number, restored.machine.step, restored.on_devices
  )
  return island, inner, found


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
    self._parts[name] = round(now - self._last, 3)
    self._last = now

  def write(
    self,
    workdir: pathlib.Path | None,
    index: int,
    island: Island,
    clock: Clock,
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


def _ignore(error: BaseException) -> None:
  """An island without a tape trains on; replay will miss the rest of it."""
  del error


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
  try:
    yield profile
  finally:
    profile.close()


def _after_step(
  metrics: IslandMetrics | None,
  on_step: Callable[[], None] | None,
  should_leave: Callable[[], str] | None,
  peers: group.Peers,
  profile: Profile | None,
) -> Callable[[Island, feed.Feed], None]:
  """What is done after each step, besides training."""

  def after_step(island: Island, batches: feed.Feed) -> None:
    if metrics is not None:
      metrics.step(
        step=island.finished_step,
        tokens=island.finished_tokens,
        loss=island.loss,
        exchange_s=island.exchange_s,
        step_time_s=island.step_time_s,
        state=island.state,
        ago_s=island.drain_s,
        anchors_age_s=island.anchors_age_s,
        data=DataTimes(batches.wait_s, batches.work_s, batches.restarts),
      )
    if profile is not None:
      profile.before_step(island.finished_step)
    if on_step is not None:
      on_step()
    reason = should_leave() if should_leave is not None else ''
    if reason and not island.should_stop:
      island.leave(reason)
    if not island.should_stop:
      peers.order(group.GO_ON, samples=island.turns_to)

  return after_step


_ENTRIES = {
  m.FRESH: 'parameters of the syncer, at the start of the run',
  m.OWN_CHECKPOINT: 'own checkpoint, and every newer fragment of the syncer',
  m.PEER_STATE: 'parameters of the syncer, inner state of a peer',
  m.PARAMETERS_ONLY: 'parameters of the syncer alone: new inner state',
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
    f'global step {start.global_step}, samples from {start.samples.begin}',
    {
      'incarnation': island.incarnation,
      'entry': island.entry,
      'global_step': start.global_step,
    },
  )


def _metrics(
  run: RunConfig,
  island: Island,
  workdir: pathlib.Path | None,
  name: str,
  clock: Clock,
) -> IslandMetrics | None:
  if workdir is None:
    return None
  return IslandMetrics(
    open_metrics(workdir, name, run.metrics.tensorboard),
    island.incarnation,
    clock.now,
    step=island.finished_step,
    tokens=island.finished_tokens,
  )


def _take_inner_state(
  trainer: Trainer,
  island: Island,
  inner: InnerState,
  found: Found | None,
  peers: group.Peers,
) -> None:
  """Gives the trainer the inner state to go on with, and frees any other."""
  assert island.start is not None
  _, like = state_shapes(trainer)
  is_placed = found is not None and found.on_devices
  is_own = found is not None and island.entry in (m.FRESH, m.OWN_CHECKPOINT)
  if is_own and is_placed:
    group.begin(peers, island.start, None, like)
    trainer.exchange(inner.value)
  elif is_own or island.entry == m.PEER_STATE:
    trainer.exchange(like)  # Frees the initial one first.
    group.begin(peers, island.start, inner.value, like)
    trainer.extra = inner.value
  else:
    inner.value = None
    if is_placed:  # The checkpoint was too old, and no peer had a state.
      peers.order(group.INIT, params=False)
      trainer.init(random=False)
    group.begin(peers, island.start, None, like)
  inner.value = trainer.extra


def _train(
  run: RunConfig,
  task: Any,
  trainer: Trainer,
  island: Island,
  found: Found | None,
  after_step: Callable[[Island, feed.Feed], None],
) -> None:
  _say_how(island, found)
  try:
    go_on(run, task, trainer, island, after_step)
  except UserError:
    # The last step may have donated the parameters: there is nothing to save.
    island.leave('failed', saves=False)
    raise


def go_on(
  run: RunConfig,
  task: Any,
  trainer: Trainer,
  island: Any,
  after_step: Callable[[Any, feed.Feed], None] | None = None,
) -> None:
  """Train from where the syncer lets this island begin, to the end."""
  trainer.index = island.start.global_step
  trainer.rewarm(island.start.rewarm_steps)
  lease = Lease(*island.start.samples)
  trainer.lane = lease.lane
  floor_s = run.launch.step_floor_ms / 1000 / run.launch.speed
  batches = feed.start(
    iter(task.batches('train', lease)), run.data.workers, run.data.stall_s
  )
  with contextlib.closing(batches):
    train_loop.train(
      island,
      trainer,
      batches,
      tokens=lambda batch: validation.batch_tokens(task, batch),
      rhythm=train_loop.Rhythm(
        floor_s, floor_s * island.index / run.islands, run.launch.speed
      ),
      on_step=after_step and (lambda island: after_step(island, batches)),
    )


def follow(
  run: RunConfig, task: Any, link: group.Link, shares_core: bool = False
) -> str:
  """Train as process 0 does, to the end of its island.

  Args:
    run: as process 0 has it.
    task: likewise.
    link: to process 0.
    shares_core: with islands that may be training: its start gives way.

  Returns:
    Why the island has ended, as process 0 says.

  Raises:
    UserError: mesh or batch do not fit; process 0 says the same.
  """

  def begin() -> tuple[Trainer, Follower]:
    trainer = assembly.make_trainer(run, task)
    trainer.compile(assembly.first_batch(task))
    planned = assembly.layout(run, trainer.param_shapes)
    params_like, extra_like = state_shapes(trainer)
    return trainer, Follower(
      link,
      Boundary(
        planned.partition,
        planned.run.sync.alpha,
        trainer.param_shardings,
        run.mesh.offload,
      ),
      params=params_like,
      extra=extra_like,
      init=lambda: (trainer.init(random=False), trainer.extra),
      put=trainer.put,
      on_lost=multihost.on_lost,
    )

  trainer, follower = aside(begin) if shares_core else begin()
  follower.join()
  if follower.start is not None:
    if follower.given is not None:
      trainer.exchange(state_shapes(trainer)[1])  # Frees the old one.
      trainer.extra, follower.given = follower.given, None
    go_on(run, task, trainer, follower)
  return follower.stop_reason
