"""The public hook: what turns a training loop into an island.

The training thread makes these calls in this order, and `Island` has a section for
each stage. `connect` takes a user's loop as far as its first `step`.

1. Prepare: `prefetch` starts the download, while `warm_up` compiles.
2. Join: `join` waits until it has `params` and `start`. Then `log_to` may follow.
3. Train: `wait_for_samples` once, and then `step` until `should_stop`. A loop whose
   batches have ended calls `wait_for_end`.
4. Leave: `step` calls `leave` when the run is over, and `leave` calls `close`.

`step` never waits for another island, for the syncer or for the network
(except in lock-step presets, which are made of waiting), but `rhythm` lengthens
steps of a few milliseconds while merges are overdue. It may wait for this
island's own device, so that a step counts only when it is finished. Once the
islands together have done the run's budget of steps, the last call of `step`
waits for the final merges, and `should_stop` is true when it returns.
"""

from collections.abc import Callable
import logging
import math
import threading
import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.host.clock import Clock
from diloco_jax.host.clock import RealClock
from diloco_jax.host.loop import Loop
from diloco_jax.host.loop import Tape
from diloco_jax.island.download_progress import DownloadProgress
from diloco_jax.island.driver import IslandDriver
from diloco_jax.island.driver import Journal
from diloco_jax.island.driver import NoJournal
from diloco_jax.island.event_thread import EventThread
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.inflight import Mark
from diloco_jax.island.inflight import Unfinished
from diloco_jax.island.inflight import ahead_max
from diloco_jax.island.inflight import first_part
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.rhythm import Rhythm
from diloco_jax.island.state_copies import StateCopies
from diloco_jax.island.step_log import StepLog
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import shard_router as machine
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island.backlog import Backlog
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import RECONFIGURED
from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.metrics import DataTimes
from diloco_jax.telemetry.metrics import IslandMetrics
from diloco_jax.telemetry.metrics import MetricsWriter
from diloco_jax.training import skipping
from diloco_jax.training import validation
from diloco_jax.transport import base as transport


class JoinError(RuntimeError):
  """The syncer would not have this island, or the connection was refused."""


class Island:
  """One island, seen from its training loop. Made by `connect`."""

  run_progress: m.Progress | None = None  # Unless schedules follow own steps.
  _first_step = 0
  _call_steps = 1
  _is_checked = False  # what `step` is called with
  _is_exhausted = False  # Its batches have ended.

  def __init__(
    self,
    *,
    state: i.IslandState,
    fragments: Exchange,
    endpoint: transport.Endpoint,
    params: Any,
    put: Any,
    inner: InnerState,
    clock: Clock | None = None,
    journal: Journal | None = None,
    tape: Tape | None = None,
    restored: bool = False,
    should_leave: Callable[[], str] = str,
    on_idle: Callable[[], None] | None = None,
    on_complete: Callable[[], None] | None = None,
  ):
    """`inner` and `params` are those of a checkpoint if `restored`.

    The event thread polls `should_leave`, so that the syncer hears of a departure even
    while a long step blocks the loop. If the loop has not called `leave` soon after that
    returns a reason, the island leaves the run. `step` then writes the last checkpoint
    and sets `should_stop`.

    The training thread calls `on_idle` while it has no data, and `on_complete` at the
    end of the run.
    """
    self._watched = should_leave
    self.on_idle = on_idle
    self.on_complete = on_complete
    self.params = params
    self.start: m.Start | None = None
    self.turns_to: m.SampleRange | None = None  # samples, after this `step`
    self.exchange_s = 0.0  # of the last call of `step`
    self.drain_s = 0.0  # Of the last `step`: waiting for the final merges.
    self.finished_step = state.step  # newest that the device has finished
    self.finished_tokens = state.step_tokens
    self.step_time_s = 0.0
    self.loss: float | None = None
    self.adopted_at = time.monotonic()
    self.data_times: Callable[[], DataTimes] = DataTimes  # For the log.
    self.rhythm = Rhythm()
    self._backlog = Backlog(state.settings, state.step)
    self._log = StepLog()
    self._metrics: scalars.Scalars | None = None  # Of `finished_step`.
    self._settings = state.settings
    self._put = put
    self._inner = inner
    self._restored = restored
    self._fragments = fragments
    self._clock = clock or RealClock()
    self._endpoint = endpoint
    self._begun = threading.Event()
    self._plan: a.StepPlan | None = None
    self._training = False
    self._stop = False
    self._step = state.step
    self._tokens = state.step_tokens
    self._should_leave: Callable[[], str] = str
    self._unfinished = Unfinished(
      state.settings.steps_ahead(ahead_max()),
      state.step,
      lambda mark: self._log.judge(mark, self.index, self.params),
    )
    self._probe = jax.jit(lambda x: jnp.ravel(x)[:1].astype(jnp.float32))
    self._assemble(state, journal or NoJournal(), tape)

  def _assemble(
    self, state: i.IslandState, journal: Journal, tape: Tape | None
  ) -> None:
    """Connects the state machine, its driver and its thread to this island."""
    self._driver = IslandDriver(
      fragments=self._fragments,
      endpoint=self._endpoint,
      clock=self._clock,
      journal=journal,
      on_plan=self._on_plan,
      on_begin=self._on_begin,
      on_seeds=self._on_seeds,
      on_donation=self._inner.take,
      on_failure=lambda error: self._loop.fail(error),
      feed=lambda event: self._events.feed(event),
    )
    self._loop: Loop[machine.State] = Loop(
      state=machine.split(state),
      react=machine.react,
      check=machine.check,
      driver=self._driver,
      clock=self._clock,
      tape=tape,
    )
    self._events = EventThread(
      self._loop,
      self._clock,
      lambda: self._watched() if self._training else '',
      self._between_events,
    )
    self._copies = StateCopies(
      self._inner, self._fragments, self._driver, self._clock
    )

  # 1. Prepare.

  def prefetch(self) -> None:
    """Starts to receive the model. The run waits for nothing until `join`."""
    self.declare(m.PREPARING)
    self._events.start()

  def warm_up(self, params: Any, extra: Any = None) -> None:
    """Compile what happens at boundaries, for values as `step` gets them."""
    self._fragments.warm_up(params)
    self._probe(first_part(params))
    self._inner.warm_up(params, extra)

  def offload(self) -> None:
    """Keeps the anchors in pinned host memory from now on."""
    self._fragments.offload()

  # 2. Join.

  def join(
    self,
    timeout_s: float | None = None,
    should_leave: Callable[[], str] | None = None,
  ) -> None:
    """Connect, get every fragment, and wait until training may start.

    A reason of `should_leave` ends that, and later the waiting in `step`.

    Raises:
      JoinError: refused, or nothing came within timeout_s.
    """
    self._should_leave = should_leave or str
    if not self._events.is_started:
      self._events.start()
    elif not self._loop.stopped.is_set():
      self.declare(m.RESTORING)
    waited, wait = 0.0, logs.Wait()
    value_bytes = 2 if self._fragments.download == 'bf16' else 4
    download = DownloadProgress([value_bytes * x for x in self._settings.sizes])
    while not self._begun.wait(0.2):
      self._explain(wait, self._awaited(download))
      waited += 0.2
      if self._loop.stopped.is_set():
        self._events.raise_if_failed()
        if self._loop.stop_reason in ('finished', i.RUN_STOPPED, RECONFIGURED):
          self._stop = True
          return
        raise JoinError(self._loop.stop_reason or 'stopped before it began')
      if reason := self._should_leave():
        self.leave(reason)
        return
      if timeout_s is not None and waited > timeout_s:
        raise JoinError(f'could not join within {timeout_s:g} s')
    if not self._restored:
      self.params = self._put(self._fragments.assembled(self.params))
    self._inner.forget_first()
    if self.start.entry and (
      self._inner.lacks_moments or not self._inner.is_donated
    ):
      logs.remark(
        'moments_skipped', logs.moments_skipped(self.index, self.entry)
      )
    self._unfinished.reset_clock()
    self._training = True

  def _awaited(self, download: DownloadProgress) -> str:
    """Returns what a joining island is waiting for."""
    received = self._endpoint.traffic().bulk_in
    if text := download.describe(
      self._loop.state.held, received, time.monotonic()
    ):
      return text
    if self._loop.state.entry == m.PEER_STATE and not self._inner.is_donated:
      return (
        f"a peer's optimizer state ({received / 1e6:,.0f} MB received in all)"
      )
    return 'the other islands to be ready'

  def _explain(self, wait: logs.Wait, what: str) -> None:
    trouble = self._endpoint.trouble
    wait.explain(f'the syncer ({trouble})' if trouble else what)

  def log_to(
    self,
    writer: MetricsWriter | None,
    clock: Callable[[], float] | None = None,
    *,
    brief: bool = False,
  ) -> None:
    """Logs every step from now on; call it after joining.

    Args:
      writer: Is closed with the island. None discards metrics without warning.
      clock: Seconds since the start of the run; by default the island's clock.
      brief: Whether slow steps share a row too, as with `metrics.brief`.
    """
    rows = writer and IslandMetrics(
      writer,
      self.incarnation,
      clock or self._clock.now,
      step=self.finished_step,
      tokens=self.finished_tokens,
      brief=brief,
    )
    self._log.open(rows, self.finished_step)

  # 3. Train.

  def wait_for_samples(self, extra: PyTree) -> None:
    """Takes part in the run until there is data for a first step."""
    if self.start is not None and self.start.idle:
      self._inner.value = extra
      self._leave_if_over(self._wait(self._boundary()))
      self._unfinished.reset_clock()

  def step(
    self,
    params: Any,
    *,
    tokens: int,
    loss: Any = None,
    extra: Any = None,
    metrics: scalars.Scalars | None = None,
    steps: int = 1,
  ) -> Any:
    """Call after each inner step; returns the parameters to go on with.

    Args:
      params: the parameters after the step; they may be donated.
      tokens: in the batches of all `steps`.
      loss: a scalar of the step, not donated later; tells when it is done. If
        it is not finite but the parameters are, the step counts as skipped.
      extra: what belongs to training besides the parameters.
      metrics: Scalars to log, by name, not donated later. Another thread reads
        them, so the step does not wait for them.
      steps: The inner steps since the last call.

    Raises:
      UserError: at the first step, where what it is called with does not fit.
    """
    self.rhythm.finish(loss)
    began = time.monotonic()
    if isinstance(loss, (float, np.floating, np.ndarray)):
      loss = jnp.asarray(loss)
    if not self._is_checked:
      validation.check_step(params, loss, tokens, self.params)
      self._is_checked = True
    metrics = self._log.accept(metrics)
    self.params = params
    if self._settings.mode == FREE:
      self._advance(began, steps, int(tokens), loss, extra, metrics)
    else:
      for k in range(steps):  # In lock step, a round may be due after any step.
        share = (int(tokens) + k) // steps
        self._advance(began, 1, share, loss, extra, metrics)
        began = time.monotonic()
        if self._stop:
          break
    if not self._stop:
      self.rhythm.keep(self._floor_s(steps))
    return self.params

  def _floor_s(self, steps: int) -> float:
    """Returns the time that these steps should take for the merges to keep up."""
    if not self._loop.state.peer:  # No merge will come.
      return 0.0
    return self._backlog.floor_s(self._step, steps, self.rhythm.speed)

  def wait_for_end(self, extra: PyTree) -> None:
    """Takes part in the rest of a run with a shared budget, without any step."""
    self._is_exhausted, self._inner.value = True, extra
    self._report_steps(waits=True)
    self._leave_if_over(self._wait(self._boundary()))

  def _advance(
    self,
    began: float,
    steps: int,
    tokens: int,
    loss: jax.Array | None,
    extra: PyTree,
    metrics: scalars.Scalars | None,
  ) -> None:
    """Counts steps, and does what is due at the boundary after them."""
    self._step, self._call_steps = self._step + steps, steps
    self._tokens += tokens
    scalar = self._probe(first_part(self.params)) if loss is None else loss
    mark = Mark(self._step, self._tokens, scalar, loss is not None)
    samples = skipping.samples_of(self._loop.state, self._step)
    self._unfinished.add(mark._replace(metrics=metrics, samples=samples))
    self.turns_to = None
    # First of all: where the device computes on the host's cores, whatever
    # came before would take its turns with the step.
    self._unfinished.waited_s = 0.0
    self._unfinished.settle()
    self._events.raise_if_failed()
    self._inner.value = extra
    plan = self._boundary()
    self._report_steps(waits=plan.wait or plan.stop)
    drains = plan.wait and self._settings.stops_by_steps
    told = time.monotonic()
    plan = self._wait(plan)
    self._events.raise_if_failed()
    # What follows the last step keeps no step waiting.
    self.exchange_s = (told if drains else time.monotonic()) - began
    self.exchange_s -= self._unfinished.waited_s
    self.drain_s = time.monotonic() - told if drains else 0.0
    self._log_step()
    # A parameter may be no number while the loss still is one.
    self._log.is_unhealthy |= not self._loop.state.healthy
    if self._log.is_unhealthy:
      self.leave(i.UNHEALTHY)
    else:
      self._leave_if_over(plan)
    if drains:  # The run goes on if another island has died meanwhile.
      self._unfinished.reset_clock()

  def _leave_if_over(self, plan: a.StepPlan) -> None:
    self._events.raise_if_failed()
    if plan.stop or self._loop.stopped.is_set():
      self.leave('finished' if self._loop.state.finished else 'alone')

  def _log_step(self) -> None:
    self._log.add(
      self.finished_step,
      tokens=self.finished_tokens,
      loss=self.loss,
      exchange_s=self.exchange_s,
      step_time_s=self.step_time_s,
      state=self.state,
      ago_s=self.drain_s,
      anchors_age_s=self.anchors_age_s,
      data=self.data_times(),
      metrics=self._metrics,
    )

  def _wait(self, plan: a.StepPlan, *, last: bool = False) -> a.StepPlan:
    """Repeats a boundary, adopting and capturing, while its plan says wait."""
    moved_at, moved, wait = time.monotonic(), None, logs.Wait()
    merges = 'the last merges' if self._settings.mode == FREE else 'a merge'
    while plan.wait and not self._loop.stopped.is_set():
      self._explain(
        wait,
        'the sites that have more data' if self.state == m.IDLE else merges,
      )
      if last:
        traffic = self._endpoint.traffic()
        if moved != (traffic.bulk_in, traffic.bulk_out):
          moved_at = time.monotonic()
          moved = traffic.bulk_in, traffic.bulk_out
      idle_s = time.monotonic() - max(moved_at, self.adopted_at)
      gives_up = last and idle_s > self._settings.limits.drain_timeout_s
      if gives_up or self._should_leave():
        break
      if self.on_idle is not None and self.state == m.IDLE:
        self.on_idle()
      if self._plan is plan:
        self._events.wait()
      plan = self._boundary(last=last)
    return plan

  def _boundary(self, *, last: bool = False) -> a.StepPlan:
    """Returns the state machine's plan, which `_on_plan` has carried out by then."""
    self._plan = None
    now = self._clock.now()
    last = last or self._is_exhausted
    self._loop.feed(a.Boundary(now, self._step, self._tokens, last))
    # There is none where the machine has stopped.
    return self._plan or a.StepPlan(step=self._step, stop=True)

  def _report_steps(self, *, waits: bool) -> None:
    """Reports the steps that the device has finished, after waiting for all if asked."""
    if waits:
      self._unfinished.settle(all_of_them=True)
    newest = self._unfinished.take()
    if newest is not None:
      loss = float(np.asarray(newest.scalar)) if newest.is_loss else None
      metrics = newest.metrics
      if loss is not None and not math.isfinite(loss):
        loss = metrics = None  # A skipped step is left out of all means.
      self.finished_step, self.finished_tokens = newest.step, newest.tokens
      self.step_time_s = self._unfinished.step_time_s(newest.step)
      self.loss, self._metrics = loss, metrics
      self._loop.feed(
        a.StepsFinished(
          now=self._clock.now(),
          step=newest.step,
          tokens=newest.tokens,
          step_time_s=self.step_time_s,
          loss=loss,
          call_steps=self._call_steps,
        )
      )

  # 4. Leave.

  def leave(self, reason: str, *, saves: bool = True) -> None:
    """Reports the finished steps, says goodbye and writes a checkpoint.

    The goodbye comes first unless the run is over, so that no round waits for
    an island that is killed while it saves.
    """
    self._stop = True
    if not self._loop.stopped.is_set() or self._events.left_early:
      self._report_steps(waits=True)
      if not self._loop.state.finished:
        self._events.say_goodbye(reason)
      if saves:
        self._save_last()
      if (
        self.on_complete
        and reason == 'finished'
        and not self._loop.state.dismissed
      ):
        self.on_complete()
      self._events.say_goodbye(reason)
    self.close()

  def _save_last(self) -> None:
    """Writes a checkpoint of the last step, however long that takes."""
    if not self._training or self._log.is_unhealthy:
      return
    if not self._loop.stopped.is_set():
      self.declare(m.SAVING)  # else the lease may lapse meanwhile
    self._copies.save_last(self._position(), self.params)

  def close(self) -> None:
    """Ends the threads and the connection; what was sent still goes out.

    If the loop ends before `should_stop`, this first waits until the island's
    steps are merged. It does not wait for a syncer that is unreachable, or that
    exchanges nothing for `sync.limits.drain_timeout_s`.
    """
    self._stop = True
    try:
      self._hand_over()
    finally:
      self._events.close()
      self._driver.close()
      self._inner.close()
      self._endpoint.close()
      self._fragments.clear()
      if self.finished_step > self._log.logged_step:
        self._log_step()  # They finished after `step`.
      self._log.close()

  def _hand_over(self) -> None:
    """Answers pulls until the steps of a loop that has ended are merged."""
    stepped = self._is_checked and not self._loop.stopped.is_set()
    if not stepped or not self._settings.stops_by_steps:
      return
    leaves = jax.tree.leaves(self.params)
    if any(isinstance(x, jax.Array) and x.is_deleted() for x in leaves):
      logging.warning('unmerged steps are lost: the parameters were donated')
      return
    self._report_steps(waits=True)
    if self._log.is_unhealthy:
      return
    self.params = self._detached()
    if self._wait(self._boundary(last=True), last=True).wait:
      logging.warning('the island closes before all of its steps are merged')

  def _detached(self) -> PyTree:
    """Adoption donates the parameters, and the caller may still use its own."""
    return jax.tree.map(jnp.copy, self.params)

  # What a loop may call between its steps.

  def declare(self, state: str) -> None:
    """Say what this island is busy with other than steps: 'compiling', ..."""
    self._events.feed(a.StateDeclared(self._clock.now(), state))

  def end_pause(self) -> None:
    """Keeps the time since the last step out of the measured step time."""
    self._unfinished.reset_clock()

  def global_model(self) -> tuple[int, PyTree]:
    """Returns the global step and parameters last received, until `close`."""
    return self._loop.state.global_step, self._fragments.assembled(self.params)

  @property
  def extra(self) -> Any:
    """What belongs to training besides the parameters.

    After joining: what to go on with, if `entry` is a checkpoint or a peer.
    """
    return self._inner.value

  @property
  def global_step(self) -> int:
    """The step of the run at which to evaluate a learning rate schedule."""
    if self.run_progress is not None:
      return self.run_progress.position()
    if self.start is None:
      return 0
    return self.start.global_step + self._step - self._first_step

  @property
  def progress(self) -> float:
    """The completed fraction of the run's budget of steps or tokens."""
    if self.run_progress is not None:
      return self.run_progress.fraction
    return min(1.0, self.global_step / self._settings.steps)

  @property
  def steps_skipped(self) -> int:
    """The steps of this incarnation whose loss was not finite."""
    return self._log.skips.count

  @property
  def should_stop(self) -> bool:
    return self._stop

  @property
  def is_waiting(self) -> bool:
    """Whether the next step has to wait, for any shard of the syncer."""
    plan = self._plan
    return plan is not None and plan.wait

  @property
  def index(self) -> int:
    """This island's index in the run."""
    return self._loop.state.island

  @property
  def incarnation(self) -> int:
    return self._loop.state.incarnation

  @property
  def state(self) -> str:
    return self._loop.state.state

  @property
  def entry(self) -> str:
    """How it got its state: one of `messages.ENTRIES`; '' before joining."""
    entry = self._loop.state.entry
    if self._inner.is_donated:
      return m.PEER_STATE
    if entry == m.PEER_STATE:
      return m.PARAMETERS_ONLY  # no peer was there in the end
    return entry

  @property
  def stop_reason(self) -> str:
    return self._loop.stop_reason

  @property
  def anchors_age_s(self) -> float:
    """Seconds since a fragment was last adopted."""
    return time.monotonic() - self.adopted_at

  # What the driver calls, on whichever thread has fed it an event.

  def _on_plan(self, plan: a.StepPlan) -> None:
    in_place = self._training or self._restored
    params = self.params if in_place else None
    for adopt in plan.adopt:
      params = self._fragments.adopt(params, adopt.fragment, adopt.version)
    for order in plan.capture:
      self._fragments.capture(params, order.fragment, order.capture)
    if in_place:
      self.params = params
    if self._training:
      self._plan = plan
      self.turns_to = plan.samples or self.turns_to
      self.run_progress = plan.progress or self.run_progress
    self._backlog.note(plan)
    if plan.adopt:
      self.adopted_at = time.monotonic()
    self._copies.give_if_due(plan)
    if plan.save:
      self._copies.save(plan.save, self._position(), self.params)

  def _position(self) -> i.Checkpoint:
    """A machine that has stopped during a step has not seen its boundary."""
    return machine.checkpoint(self._loop.state)._replace(
      step=self._step, tokens=self._tokens
    )

  def _on_begin(self, start: m.Start) -> None:
    self.start = start
    self._fragments.assign(start.island)
    self._fragments.is_training = True
    self.run_progress, self._first_step = start.progress, self._step
    self._begun.set()

  def _on_seeds(self) -> list[transport.Payload]:
    count = len(self._fragments.partition.sizes)
    return [self._fragments.seed(self.params, p) for p in range(count)]

  def _between_events(self) -> None:
    """Runs on the island's own thread, at least once for each heartbeat."""
