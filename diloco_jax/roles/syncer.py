"""The syncer's role: from a configuration to the end of the run."""

from collections import deque
from collections.abc import Callable, Hashable, Sequence
import contextlib
import functools
import pathlib
import statistics
from typing import Any

import jax

from diloco_jax.bucket import staging
from diloco_jax.config import serialization
from diloco_jax.host import heartbeat
from diloco_jax.host.clock import Clock
from diloco_jax.host.fs import deferred
from diloco_jax.host.loop import Loop
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import invariants
from diloco_jax.protocol.branch_point import Point
from diloco_jax.protocol.syncer import machine
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.recovery import rollback
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import recorder
from diloco_jax.roles.recorder import Recorder
from diloco_jax.roles.recorder import open_metrics
from diloco_jax.roles.recorder import syncer_sealing_of
from diloco_jax.run_dir import EVALUATOR
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import shards
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import resume as resume_lib
from diloco_jax.runs.method import callbacks
from diloco_jax.runs.method import methods
from diloco_jax.runs.saved_models import progress
from diloco_jax.runs.saved_models import spike_warnings
from diloco_jax.runs.saved_models.milestones import Milestones
from diloco_jax.sites import console
from diloco_jax.sites import restoring
from diloco_jax.sites import rule_agreement
from diloco_jax.sites import trained_state
from diloco_jax.sites.collector import Collector
from diloco_jax.storage import parameters
from diloco_jax.storage import payloads
from diloco_jax.syncer.driver import SyncerDriver
from diloco_jax.syncer.snapshots import Snapshot
from diloco_jax.syncer.store import NotFiniteError
from diloco_jax.syncer.store import Store
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.telemetry import participants
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.telemetry.jsonl import Row
from diloco_jax.transport import base as transport

_CALLBACK_S = 30.0  # The end of a run waits this long for its callback.
ROW_EVERY_S = 1.0


class Syncer:
  """A syncer that runs on the calling thread."""

  def __init__(
    self,
    planned: assembly.Layout,
    task: Any,
    *,
    workdir: pathlib.Path,
    endpoint: transport.Endpoint,
    clock: Clock,
    alive: pathlib.Path | None = None,
    tensorboard: bool = False,
    run_id: str = '',
    on_line: Callable[[dict[str, Any]], None] | None = None,
    shard: int = 0,
  ):
    """Reads what earlier incarnations have left in the run folder.

    Args:
      planned: layout and settings of the run.
      task: what is trained.
      workdir: of the run.
      endpoint: to islands and evaluators.
      clock: of the run.
      alive: file that shows from `run` on that the loop goes round.
      tensorboard: write event files.
      run_id: tells this run's snapshots from those of others.
      on_line: told of every decision on the tape, by the tape's thread.
      shard: whose fragments are this syncer's, of `sync.shards`.

    Raises:
      UserError: a snapshot of another run, or a tape that no syncer wrote.
    """
    self._task, self._workdir = task, workdir
    self._whole = planned = assembly.with_parts(planned)
    self._model = shards.model_folder(planned, workdir, shard)
    resume = resume_lib.Resume(planned, task, workdir, run_id, shard)
    planned = shards.of(planned, shard)
    self._milestones = Milestones(planned.run, workdir, planned.settings)
    workdir = RunDir(workdir).shard(shard).root
    self._planned = planned
    self._clock, self._alive = clock, alive
    self._spikes = spike_warnings.Watch(planned.run, self._workdir)
    self._endpoint = endpoint = self._collecting(endpoint, tensorboard, on_line)
    self._pace = Pace(planned.settings.fragments)
    with contextlib.ExitStack() as opened:
      opened.callback(endpoint.close)
      self._metrics = open_metrics(workdir, SYNCER, tensorboard)
      opened.callback(self._metrics.close)
      self._recorder = self._open_log(RunDir(workdir).syncer_tape, on_line)
      opened.callback(self._recorder.close)
      opened.callback(self._milestones.close)
      self._store = assembly.make_store(planned, task, self._workdir)
      self._lacks_export = resume.lacks_export()
      state, snapshot = _first_state(planned, resume, self._workdir)
      self._driver = self._new_driver(state, snapshot, workdir, run_id)
      self._reports = self._report_merges()
      opened.callback(self._end_reports)
      opened.callback(self._driver.close)
      self._opened = opened.pop_all()
    self._loop = self._new_loop(state)
    self._driver.post = self._loop.post

  def _new_driver(
    self,
    state: s.SyncerState,
    snapshot: Snapshot | None,
    workdir: pathlib.Path,
    run_id: str,
  ) -> SyncerDriver:
    return SyncerDriver(
      store=self._store,
      endpoint=self._endpoint,
      journal=self._recorder,
      clock=self._clock,
      export=self._export,
      on_failure=self._on_failure,
      keep=_keeper(self._planned, workdir),
      incarnation=state.incarnation,
      start=self._start_fragments,
      snapshots=checkpoints.open_snapshots(self._planned, workdir, run_id),
      snapshot=snapshot,
      point=lambda: self._point().to_json(),
    )

  def _new_loop(self, state: s.SyncerState) -> Loop[s.SyncerState]:
    return Loop(
      state=state,
      react=machine.react,
      check=invariants.check_syncer,
      driver=self._driver,
      clock=self._clock,
      tape=self._recorder,
    )

  def _collecting(
    self,
    endpoint: transport.Endpoint,
    tensorboard: bool,
    on_line: Callable[[Row], None] | None,
  ) -> Collector:
    if not self._planned.settings.shard:
      endpoint = spike_warnings.Reports(endpoint, self._on_loss)
    return Collector(
      endpoint,
      self._workdir,
      assembly.param_shapes(self._task, self._planned.run.seed),
      self._clock,
      lambda: open_metrics(self._workdir, EVALUATOR, tensorboard),
      on_line=on_line,
      keeps_best=self._planned.run.checkpoint.every_s > 0,
      is_healthy=lambda island: trained_state.is_healthy(self.state, island),
      rule_sketch=functools.cache(self._rule_sketch),
    )

  def _rule_sketch(self) -> str | None:
    """Returns None if all islands are training loops, which bring their own rule."""
    rule = methods.checked_rule(self._whole.run)
    if rule is None and isinstance(self._task, ParametersOnly):
      return None
    return rule_agreement.sketch(rule, self._whole.partition)

  def _report_merges(self) -> callbacks.Background | None:
    settings = self._planned.settings
    callback = callbacks.Callback(self._planned.run)
    if not callback.wants_merges:
      return None
    reports = callbacks.Background(
      callback, 4 * max(settings.sizes) * (settings.islands + 1)
    )

    def offer(action: a.Merge, deltas: Sequence[PyTree]) -> None:
      outer = self._store.outer_state(action.fragment, lasts=True)
      reports.offer(
        callbacks.deferred_merge(
          self.state, self._store, action, deltas, outer
        ),
        sum(x.nbytes for x in jax.tree.leaves(outer)),
      )

    self._store.on_merge = offer
    return reports

  def _log_reports(self) -> None:
    while self._reports and self._reports.rows:
      self._row(**self._reports.rows.popleft())

  def _end_reports(self) -> None:
    if self._reports:
      self._reports.close(0 if self.state.is_preempted else _CALLBACK_S)
      self._log_reports()
      self._row()

  def _open_log(
    self, path: pathlib.Path, on_line: Callable[[dict[str, Any]], None] | None
  ) -> Recorder:
    sealing = syncer_sealing_of(self._planned.run, path, self._planned.settings)
    return Recorder(
      path, self._clock, self._on_failure, on_line, sealing=sealing
    )

  def _point(self) -> Point:
    return progress.of_syncer(self._planned.run, self.state)

  def _on_loss(self, island: int, incarnation: int, loss: float) -> None:
    if fields := self._spikes.on_loss(self.state, island, incarnation, loss):
      self._row(**fields)

  def _keep_milestones(self) -> None:
    if self._milestones.has_gone_back(self.state):
      self._row(abandoned_after=self.state.global_step)
    if step := self._milestones.due(self.state):
      keep = functools.partial(self._milestones.keep, step)
      self._driver.between_merges(keep)

  def keep_on_host(self) -> None:
    """Leave this process's accelerators to islands; before `run`."""
    self._driver.keep_on_host()

  def stop(self, reason: str) -> None:
    """End the run early, from any thread: Θ is exported as it stands."""
    self._loop.post(a.StopRequested(self._clock.now(), reason))

  def _follow_revocations(self) -> None:
    settings = self.state.settings
    if settings.epochs:
      revoked = participants.revoked(self._workdir)
      if revoked != self.state.epochs.revoked:
        self._loop.post(a.Revoked(self._clock.now(), tuple(sorted(revoked))))

  def _follow_other_shards(self) -> None:
    state = self.state
    if state.is_ending or (
      recorder.live_islands(state) and not state.ending.ended_elsewhere
    ):
      return
    # The other shard reopens the run if it is resumed with a larger budget.
    reason = shards.ended_elsewhere(self._planned, self._workdir)
    if reason != state.ending.ended_elsewhere:
      self._loop.post(a.EndedElsewhere(self._clock.now(), reason))

  def run(self) -> str:
    """Until the run is over; returns why it ended.

    Raises:
      NotFiniteError: The user's code has failed, which no restart corrects.
      RuntimeError: the syncer failed; the cause is chained.
    """
    fields = tape_records.syncer_fields(
      self._loop.state,
      remembers=self.state.incarnation > 1,
      lacks_export=self._lacks_export,
    )
    now = self._recorder.begin(fields)
    self._loop.begin(machine.begin, now)
    alive = None
    if self._alive is not None:
      alive = heartbeat.Heartbeat(self._alive)
    if self._loop.state.phase in (s.SEEDING, s.RECOVERING):
      self._forget_model()
      self._forget_results()
    if self._loop.state.phase == s.SEEDING:
      self._driver.seed(self._planned.settings.islands)
    row_at = self._clock.now()
    self._keep_milestones()
    while not self._loop.stopped.is_set():
      self._loop.once()
      self._log_reports()
      self._keep_milestones()
      if alive is not None:
        alive.show()
      if self._clock.now() >= row_at:
        self._follow_revocations()
        self._follow_other_shards()
        self._row()
        row_at = self._clock.now() + ROW_EVERY_S
    self._row()
    with heartbeat.kept(alive):  # the last snapshot is being written
      self.close()
    if isinstance(self._loop.failure, NotFiniteError):
      raise self._loop.failure
    if self._loop.failure is not None:
      raise RuntimeError('the syncer failed') from self._loop.failure
    return self._loop.stop_reason

  def close(self) -> None:
    """Ends its threads and its endpoint, unless `run` has already done so."""
    self._opened.close()

  @property
  def state(self) -> s.SyncerState:
    return self._loop.state

  def final_parameters(self) -> Any:
    """Θ in f32, after `run` has returned; of a shard, its tensors by name."""
    shapes = shards.shapes(self._planned, self._task)
    if not self._store.has_values:  # it came back when all was done
      return parameters.load(self._model, shapes)
    return self._store.parameters(shapes)

  def _start_fragments(self) -> list[dict[str, Any]]:
    params = assembly.first_global_params(
      self._planned.run, self._task, self._workdir
    )
    partition = self._planned.partition
    return [partition.take(params, p) for p in range(len(partition.sizes))]

  def _forget_model(self) -> None:
    """Of several shards: what one has exported before goes with no other's."""
    if self._planned.settings.shards > 1:
      resume_lib.supersede(self._model)

  def _forget_results(self) -> None:
    """Removes the summary and the report of an earlier end of the run."""
    run_dir = RunDir(self._workdir)
    for path in (run_dir.summary, run_dir.report):
      deferred.delete(path)

  def _export(self, store: Store) -> str:
    self._milestones.finish(self.state, store)
    parameters.save(
      self._model, self.final_parameters(), progress.notes(self._point())
    )
    resume_lib.forget_superseded(self._model)
    return store.params_digest()

  def _on_failure(self, error: BaseException) -> None:
    self._loop.fail(error)

  def _row(self, **fields: object) -> None:
    state = self._loop.state
    live = recorder.live_islands(state)
    steps: dict[Hashable, int] = {
      (x.id, x.incarnation): x.report.step
      for x in live
      if not x.speed.lasting_limit
    }
    losses = [x.report.loss for x in live if x.report.loss is not None]
    wait = console.waiting_for(state)
    traffic = self._endpoint.traffic()
    if self._reports:
      fields[scalars.UNREPORTED] = self._reports.unreported
    self._metrics.row(
      **recorder.syncer_row(state, self._clock.now()),
      members=[
        k
        for k, x in state.islands.items()
        if k >= 0 and x.status not in (s.LAPSED, s.LEFT)
      ],
      **({'lost': _lost_islands(state)} if state.settings.parts else {}),
      **self._store.statistics.row(),
      **({'loss': sum(losses) / len(losses)} if losses else {}),
      **({'waiting_for': wait} if wait else {}),
      bytes_up=traffic.bytes_in,
      bytes_down=traffic.bytes_out,
      bulk_up=traffic.bulk_in,
      bulk_down=traffic.bulk_out,
      period_steps=self._pace.update(state.merges, steps),
      **fields,
    )


def _lost_islands(state: s.SyncerState) -> list[int]:
  """Returns the islands that have timed out or left, whose parts `invite` fills."""
  return [
    k
    for k, x in state.islands.items()
    if k >= 0 and x.status in (s.LAPSED, s.LEFT)
  ]


def _keeper(planned: assembly.Layout, workdir: pathlib.Path) -> Any:
  """Of every merge's arrays; None: they are not kept."""
  if not planned.run.metrics.tape_payloads:
    return None
  return payloads.writer(RunDir(workdir).payloads)


def _first_state(
  planned: assembly.Layout, resume: resume_lib.Resume, workdir: pathlib.Path
) -> tuple[s.SyncerState, Snapshot | None]:
  """The machine's first state, and the snapshot that it may take from."""
  snapshot = resume.snapshot()  # It may read more of the history.
  memory = resume.past.memory
  if memory and resume.lacks_export():
    memory = memory._replace(exported=None)
  last = memory.incarnation if memory else 0
  state = machine.initial(
    planned.settings,
    incarnation=rollback.incarnation(
      last, staging.rollbacks(workdir) + restoring.rollbacks(workdir)
    ),
    config_json=serialization.to_json(planned.run),
    memory=memory,
    snapshot=snapshot.held if snapshot else None,
  )
  return state, snapshot if state.phase == s.RECOVERING else None


class Pace:
  """The period reached lately: inner steps of the median island a period."""

  def __init__(self, fragments: int):
    self._fragments = fragments
    self._seen: deque[tuple[int, dict[Hashable, int]]] = deque(maxlen=32)

  def update(self, merges: int, steps: dict[Hashable, int]) -> float | None:
    """Compares each island with itself, because a newcomer counts from 0."""
    if not steps:
      return None
    self._seen.append((merges, steps))
    since, then = self._seen[0]
    done = [steps[k] - then[k] for k in steps.keys() & then.keys()]
    if merges - since < self._fragments or not done:
      return None
    return round(
      statistics.median(done) * self._fragments / (merges - since), 2
    )
