"""The training loop, which every process of a program runs."""

import collections
from collections.abc import Callable
import contextlib
import dataclasses
import functools
import math
import pathlib
import time

import jax

from diloco_jax.config import metrics as metrics_lib
from diloco_jax.config.schema import RunConfig
from diloco_jax.island import inflight
from diloco_jax.protocol import messages
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import compiling
from diloco_jax.roles import evaluator
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import departures
from diloco_jax.runs.assembly import kernels
from diloco_jax.runs.directory import results
from diloco_jax.runs.memory import device_memory
from diloco_jax.runs.method import callbacks
from diloco_jax.runs.saved_models import best_model
from diloco_jax.runs.saved_models import island_health
from diloco_jax.runs.saved_models import milestones
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runtimes.one_program import saving
from diloco_jax.runtimes.one_program.batches import Batches
from diloco_jax.runtimes.one_program.batches import Tokens
from diloco_jax.runtimes.one_program.hosts import Hosts
from diloco_jax.runtimes.one_program.hosts import PeerError
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.runtimes.one_program.program import Report
from diloco_jax.runtimes.one_program.records import Records
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import running_statistics
from diloco_jax.training import sharding
from diloco_jax.training import skipping
from diloco_jax.training import tpu_compiler
from diloco_jax.training.model_evaluation import Occasion
from diloco_jax.training.profiling import Profile

COMPLETE = 'steps'
_FAILED = 'failed'
OnStep = Callable[[int, list[float]], None]  # It gets the step and the losses.


@dataclasses.dataclass
class _Interval:
  """When something recurs: by steps if they are given, and otherwise by time."""

  steps: int
  seconds: float
  time_share: float
  _last_s: float = dataclasses.field(default_factory=time.monotonic)
  _began_s: float = 0.0
  _cost_s: float = 0.0

  def is_due(self, step: int) -> bool:
    if self.steps:
      return step % self.steps == 0
    pause_s = self._cost_s * (1 / self.time_share - 1) if self.time_share else 0
    return self.seconds > 0 and time.monotonic() - self._last_s >= max(
      self.seconds, pause_s
    )

  def begin(self) -> None:
    """No time counts towards the next interval until `end`."""
    self._began_s, self._last_s = time.monotonic(), math.inf

  def end(self) -> None:
    self._last_s = time.monotonic()
    self._cost_s = self._last_s - self._began_s


def _compiled(
  run: RunConfig, task: Task, workdir: pathlib.Path | None
) -> Program:
  mesh = sharding.make_program_mesh(run.mesh, run.island_count, jax.devices())

  def make() -> Program:
    program = Program(run, task, mesh, workdir)
    devices = compiling.devices_text(program.trainer)
    logs.remark('setup', f'compiling all islands for {devices}')
    if choice := kernels.attention(run, task, mesh):
      logs.remark('setup', str(choice))
    return program

  program, compiled = kernels.compile_step(
    run, task, make, assembly.first_batch(task, run.island_count)
  )
  held = sharding.device_bytes((program.shapes, program.trainer.frozen_shapes))
  moments = {
    'step': tpu_compiler.describe(compiled).bytes,
    'merge': held + program.merges.temporary_bytes(),
  }
  device_memory.require(run, program.trainer, moments)
  departures.tell_of_copies(run, program.trainer)
  return program


class Loop:
  """Trains, evaluates and saves. The processes agree on each of these."""

  def __init__(
    self, run: RunConfig, task: Task, hosts: Hosts, workdir: pathlib.Path | None
  ):
    """Compiles and restores. `workdir` is None if this process cannot see it."""
    self._run, self._hosts = run, hosts
    self._workdir = workdir if hosts.is_first else None
    own = assembly.own_task(run, assembly.with_workers(run, task))
    self._program = _compiled(run, own, workdir)
    self._saver = saving.Saver(self._program, hosts, workdir)
    self.carry, self._position = self._saver.restore()
    self._records: Records | None = None
    self._unfinished: collections.deque[tuple[saving.Position, Report]] = (
      collections.deque()
    )
    self._skips = skipping.SharedSkips()
    self._standings = dict.fromkeys(
      range(run.island_count), island_health.Trend()
    )
    self._data_error: Exception | None = None
    self._stop_reason = ''
    # The position and the model state of the checkpoint that is being written.
    self._saving: tuple[saving.Position, PyTree] | None = None
    self._callback = callbacks.Callback(run)
    self._has_warned_of_rule = False
    if hosts.share(self._callback.wants_merges):
      self._program.merges.on_merge = self._on_merge

  def _on_merge(
    self, step: int, fragment: int, arrays: PyTree, outer: PyTree
  ) -> None:
    self._wait(0)  # The rows of earlier steps come first.
    weights, deltas, params = jax.tree.map(self._hosts.collect, arrays)
    if self._records is not None and weights.any():
      inputs = [
        (m, w, {k: x[m] for k, x in deltas.items()})
        for m, w in enumerate(weights)
      ]
      merge = functools.partial(
        callbacks.merge_of, step, fragment, inputs, params, outer
      )
      self._records.merge_metrics(step, self._callback.on_merge(merge))

  def _check_rule(self) -> None:
    if self._run.sync.island_rule and not self._has_warned_of_rule:
      if count := int(self.carry.state.rule_failures.sum()):
        self._has_warned_of_rule = True
        text = f'the island rule has returned NaN or infinity {count} times'
        logs.tell(logs.WARNING, f'{text}, and those results were dropped')

  def stop(self, reason: str) -> None:
    """Makes all processes save and end before their next step."""
    self._stop_reason = reason

  def train(
    self, on_step: OnStep = lambda *_: None, save_every: int = 0
  ) -> str:
    """Returns COMPLETE, or the reason why it was stopped.

    Raises:
      DivergedError: All islands have skipped too many steps in a row.
      Exception: The data could not be read. All earlier steps are saved.
    """
    run, first = self._run, self._position.step
    self._on_step = on_step
    with contextlib.ExitStack() as stack:
      self._batches = Batches(
        self._program, first, self._position.data, self._workdir
      )
      stack.callback(self._batches.close)
      profile = None
      if self._workdir is not None:
        stack.enter_context(results.awaiting_room(self._workdir))
        self._records = Records(self._program, self._workdir, self._position)
        stack.callback(self._records.close)
        if steps := metrics_lib.steps_of(run.metrics.profile_steps):
          profile = Profile(steps, RunDir(self._workdir).profile(0), first)
          stack.callback(profile.close)
      stack.push(self._close_writer)
      with process.catching_signals(self.stop):
        reason = self._take_steps(save_every, profile)
        self._wait(0)
        self._check_rule()
        self._finish_save()
        is_wanted = (
          save_every or run.checkpoint.every_s or self._saver.saved_step
        )
        if is_wanted or reason != COMPLETE:
          self._start_save(in_background=False)
          self._finish_save()
        self._export(reason)
      if reason == _FAILED:
        raise self._data_error or PeerError(
          'another process could not read its data'
        )
      if reason == COMPLETE:
        self._evaluate(final=True)
    return reason

  def _take_steps(self, save_every: int, profile: Profile | None) -> str:
    run, first, ahead = self._run, self._position.step, inflight.ahead_max()
    saves = _Interval(
      save_every, run.checkpoint.every_s, run.checkpoint.time_share
    )
    evaluations = _Interval(
      run.metrics.eval_every_steps,
      run.metrics.eval_every_s,
      run.metrics.eval_time_share,
    )
    self._finished_at = time.monotonic()
    for done in range(first, run.steps):
      batches, own_tokens = self._next_batches()
      if self._saving and not self._saver.writer.is_busy:
        self._finish_save()
        saves.end()
      due = [done > first and x.is_due(done) for x in (evaluations, saves)]
      reasons, (due, *_), tokens = zip(
        *self._hosts.gather((self._stop_reason, due, own_tokens)), strict=True
      )
      if reason := max(reasons):
        return str(reason)
      self._wait(0 if any(due) else ahead)
      evaluation_is_due, save_is_due = due
      # A resume from this step's checkpoint would not repeat its evaluation.
      if evaluation_is_due:
        evaluations.begin()
        self._evaluate()
        evaluations.end()
      if save_is_due:
        saves.begin()
        self._start_save()
      if any(due):
        self._check_rule()
        self._finished_at = time.monotonic()
      if profile is not None:
        profile.before_step(done - len(self._unfinished))
      counts = self._batches.total(tokens)
      self.carry, report = self._program.step(self.carry, batches, counts, done)
      trained = zip(self._position.tokens, counts.sum(1).tolist(), strict=True)
      data = self._position.data
      data = data._replace(
        sample=data.sample + self._program.trainer.batch_rows
      )
      self._position = saving.Position(
        done + 1, [x + round(y) for x, y in trained], data
      )
      self._unfinished.append((self._position, report))
      if (
        run.checkpoint.keep_every
        and (done + 1) % run.checkpoint.keep_every == 0
      ):
        self._keep_milestone()
    return COMPLETE

  def _next_batches(self) -> tuple[PyTree, Tokens]:
    """An error stops all processes like a signal, so that they save first."""
    try:
      return self._batches.take()
    except Exception as error:  # The task's code may raise anything.
      self._data_error = error
      self.stop(_FAILED)
      return None, {}

  def _wait(self, unfinished: int) -> None:
    """Records the oldest steps, until at most so many are left on the devices."""
    rows, count = self._program.trainer.batch_rows, self._run.island_count
    while len(self._unfinished) > unfinished:
      position, report = self._unfinished.popleft()
      step, losses = (
        position.step,
        jax.block_until_ready(report).losses.tolist(),
      )
      before, self._finished_at = self._finished_at, time.monotonic()
      for m, loss in enumerate(losses):
        if math.isfinite(loss):
          self._skips.applied()
          own = self._standings[m]
          self._standings[m] = own.after(own.steps + 1, loss)
          continue
        end = position.data.sample
        samples = messages.SampleRange(m, count, end - rows, end)
        if self._records is not None:
          self._records.skip(m, step, samples)
        self._skips.skipped(m, step, samples)
      if self._records is not None:
        self._records.step(
          position, report, self._finished_at - before, self._batches.times()
        )
      self._on_step(step, losses)

  def _trained_state(self) -> PyTree:
    island = island_health.healthy(self._standings)[0]
    return self._program.trained_state(self.carry, island)

  def _mean_state(self) -> PyTree:
    return running_statistics.mean_of(
      (1, self._program.trained_state(self.carry, k)) for k in self._standings
    )

  def _start_save(self, *, in_background: bool = True) -> None:
    self._finish_save()
    if self._saver.saved_step != self._position.step:
      with self._hosts.failing_together():
        self._batches.streams.save()
      if self._records is not None:
        self._records.flush()  # A resume would not record these steps again.
      self._saver.start(self.carry, self._position, in_background=in_background)
      self._saving = self._position, self._trained_state()

  def _finish_save(self) -> None:
    """Waits for the checkpoint in progress, if any, and records it."""
    if self._saving is None:
      return
    (position, state), self._saving = self._saving, None
    self._saver.finish(position)
    if self._saver.saved_step == position.step:
      self._record_saved(position, state)

  def _record_saved(self, position: saving.Position, state: PyTree) -> None:
    if self._records is not None:
      self._records.saved(position, state)

  def _close_writer(
    self, error: type[BaseException] | None, *_: object
  ) -> None:
    if error is skipping.DivergedError:
      self._finish_save()
    self._saver.writer.close(cancel=error is KeyboardInterrupt)

  def _collected_model(self) -> PyTree:
    return jax.tree.map(self._hosts.collect, self._program.model(self.carry))

  def _keep_milestone(self) -> None:
    self._wait(0)
    params = self._collected_model()
    outer = milestones.outer_by_name(
      enumerate(self._program.outer_states(self.carry))
    )
    outer = jax.tree.map(self._hosts.collect, outer)
    state = self._trained_state()
    if self._records is not None:
      point = self._saver.point(self._position)
      self._records.milestone(params, point, outer, state)
    self._finished_at = time.monotonic()

  def _export(self, reason: str) -> None:
    if not all(
      self._hosts.gather(skipping.are_finite(self.carry.state.global_params))
    ):
      raise skipping.DivergedError(
        'the global model is not finite, so it has diverged; check the merge rule'
        ' and the outer learning rate, which a method takes from method_args'
      )
    params = self._collected_model()
    state, mean = self._trained_state(), self._mean_state()
    if self._saver.saved_step != self._position.step:
      self._record_saved(self._position, state)
    with self._hosts.failing_together():
      if self._records is not None:
        model_state.save_trained(self._records.workdir, state, mean)
        self._batches.streams.save()
        point = self._saver.point(self._position)
        self._records.export(self._position, params, reason, point)

  def _evaluate(self, final: bool = False) -> None:
    program, options, step = (
      self._program,
      self._run.metrics,
      self._position.step,
    )
    params = program.model(self.carry)
    progress = functools.partial(logs.remark, 'evaluation')
    trained = self._trained_state()
    check = self._hosts.check
    try:
      with self._hosts.checking():
        state = program.trainer.evaluation.state_for(
          params,
          lambda: trained,
          check,
          Occasion(step, final),
          self._mean_state,
        )
        measure_on = functools.partial(
          evaluator.measure, program.trainer, program.task, params,
          progress=progress, state=state, between=check,
        )  # fmt: skip
        measured, loss = evaluator.measure_comparably(
          measure_on, options, final
        )
    except Exception as error:  # The task's code may raise anything.
      evaluator.warn_of_failure(error)
      return
    if self._hosts.share(self._callback.wants_evaluations):
      model = jax.tree.map(
        self._hosts.collect, (params, program.trainer.frozen)
      )
      if self._records is not None:
        measured = self._callback.on_evaluation(
          measured, step, model[0], model[1], state
        )
    is_best = False
    if self._records is not None:
      self._records.evaluation(step, measured, final=final)
      is_best = loss < best_model.kept_loss(self._records.workdir)
    is_best = self._hosts.share(is_best and self._run.checkpoint.every_s > 0)
    has_state = final and jax.tree.leaves(state)
    if is_best or has_state:
      params = jax.tree.map(self._hosts.collect, params)
    if self._workdir is not None and is_best:
      best_model.offer(self._workdir, params, step, loss)
    if self._workdir is not None and has_state:
      model_state.save(
        self._workdir,
        jax.device_get(state),
        params,
        program.trainer.param_shapes,
      )
