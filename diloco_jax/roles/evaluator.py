"""The evaluator's role: held-out loss of Θ while others train."""

from collections.abc import Callable, Iterator, Mapping
import contextlib
import dataclasses
import functools
import math
import pathlib
import threading
import time
from typing import Any

import jax

from diloco_jax.config.schema import MetricsOptions
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host import inherited
from diloco_jax.host.clock import Clock
from diloco_jax.host.clock import RealClock
from diloco_jax.host.fs import deferred
from diloco_jax.island.evaluator import Evaluator
from diloco_jax.protocol.messages import Version
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import recorder
from diloco_jax.run_dir import EVALUATOR
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.method import callbacks
from diloco_jax.runs.saved_models import best_model
from diloco_jax.runs.saved_models import model_state
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.logs import duration_text
from diloco_jax.training import sharding
from diloco_jax.training import validation
from diloco_jax.training.model_evaluation import Occasion
from diloco_jax.training.sharding import MeshOptions
from diloco_jax.training.trainer import Trainer
from diloco_jax.transport import base as transport

SAMPLE_BYTES = 120  # Beyond the default sequence, it compiles a second loop.
SAMPLE_TOKENS = 40  # about as much text, with a tokenizer
ROWS = 8  # measured at a time, in a process that does only that
LOOK_EVERY_S = 0.5
PROGRESS_EVERY_S = 10.0


def as_measured(run: RunConfig) -> RunConfig:
  """A run's configuration as one small process can measure it.

  Mesh and batch are those of islands: what they take at once may be more than
  this host has room for. A task from a user's factory keeps its batch, because
  its held-out set may depend on it.
  """
  if extensions.is_path(run.task):
    return dataclasses.replace(run, mesh=MeshOptions())
  parts = run.inner.accumulate
  rows = parts * math.ceil(ROWS / parts)
  return dataclasses.replace(
    run,
    mesh=MeshOptions(),
    data=dataclasses.replace(run.data, batch=min(run.data.batch, rows)),
  )


class _NoDataError(UserError):
  """The task has declared that it has no held-out data."""


class _Meter:
  """Counts the tokens that are evaluated and estimates the time for all."""

  def __init__(self, sample: held_out.Selection, now: Callable[[], float]):
    self._sample = sample
    self._now = now
    self._first = (0.0, 0)  # time and tokens after the first batch
    self._count = 0  # batches
    self._bytes = 0  # Of the current source's text, if that is known.
    self.tokens = 0

  def evaluate(
    self,
    trainer: Trainer,
    params: PyTree,
    between: Callable[[], None],
    state: PyTree = None,
  ) -> dict[str, float]:
    """Evaluates the sample, calling `between` between any two batches."""
    if state is None:
      state = trainer.state_for(params, between)
    measured = {}
    for name, sample in self._sample.samples.items():
      before, self._bytes = self.tokens, 0
      found = trainer.evaluate(params, self._batches(sample, between), state)
      if self._bytes:
        nats = found['loss'] * (self.tokens - before)
        found[scalars.BITS_PER_BYTE] = nats / self._bytes / math.log(2)
      measured[name] = found
    if not any('loss' in x for x in measured.values()):
      problem = Problem(
        "task.batches('test', None)",
        'no held-out data',
        'a batch to measure',
        '',
      )
      task = next(iter(self._sample.samples.values())).task
      is_declared = isinstance(task.batches('test', None), list | tuple)
      raise (_NoDataError if is_declared else UserError)([problem])
    return self._sample.combine(measured)

  def _batches(
    self, sample: held_out.Sample, between: Callable[[], None]
  ) -> Iterator[PyTree]:
    for batch in sample.batches():
      if self._count == 1:
        self._first = (self._now(), self.tokens)
      between()
      yield batch
      self._count += 1
      self.tokens += validation.batch_tokens(sample.task, batch)
      self._bytes += held_out.text_bytes(sample.task, batch)

  def seconds_for(self, tokens: int) -> float:
    """Returns the time at the rate so far, or 0 while that is unknown.

    The first batch is left out, because it includes compilation.
    """
    since, before = self._first
    if not 0 < before < self.tokens:
      return 0.0
    return (self._now() - since) * tokens / (self.tokens - before)


def _choose(
  trainer: Trainer, task: Task, tokens_max: int
) -> held_out.Selection:
  parts = sharding.batch_parts(trainer.mesh)
  return held_out.select(task, tokens_max, parts, by_rows=trainer.samples_rows)


def measure(
  trainer: Trainer,
  task: Task,
  params: PyTree,
  tokens_max: int,
  progress: Callable[[str], None] | None = None,
  state: PyTree = None,
  between: Callable[[], None] = lambda: None,
) -> dict[str, float]:
  """Evaluates parameters on a fixed sample of the held-out set.

  Args:
    trainer: The trainer of `task`, from `assembly.make_measurer`.
    task: The task whose 'test' split is read.
    params: Parameters on the trainer's mesh.
    tokens_max: The most tokens to evaluate, rounded down to whole rows or batches
      but never to none. 0 evaluates the whole set.
    progress: Receives a line of text every `PROGRESS_EVERY_S` seconds.
    state: The model state. None estimates it from training batches.
    between: Is called between batches, and may raise to stop the evaluation.

  Returns:
    The mean 'loss' and the means of the task's metrics, the number of 'tokens',
    and 'capped', which is true if a part of the set was left out. For a
    mixture, the means are weighted as in training, and 'loss/NAME' is the loss
    of each source.
  """
  sample = _choose(trainer, task, tokens_max)
  meter = _Meter(sample, time.monotonic)
  reported_at = time.monotonic()

  def report() -> None:
    nonlocal reported_at
    between()
    if progress is None or not meter.tokens:
      return
    if time.monotonic() - reported_at < PROGRESS_EVERY_S:
      return
    reported_at = time.monotonic()
    if sample.tokens is None:
      progress(f'{meter.tokens:,} held-out tokens')
      return
    left_s = meter.seconds_for(sample.tokens - meter.tokens)
    left = f', {duration_text(left_s)} left' if left_s else ''
    progress(f'{meter.tokens:,} of {sample.tokens:,} held-out tokens{left}')

  measured = meter.evaluate(trainer, params, report, state)
  return {**measured, 'capped': sample.capped}


def measure_comparably(
  measure_on: Callable[[int], dict[str, float]],
  metrics: MetricsOptions,
  final: bool,
) -> tuple[dict[str, float], float]:
  """Returns an evaluation, and the loss on the sample of the periodic evaluations."""
  sample = measure_on(metrics.eval_tokens)
  if not final or metrics.final_eval_tokens == metrics.eval_tokens:
    return sample, sample['loss']
  if (
    not sample['capped']
    and not 0 < metrics.final_eval_tokens < sample['tokens']
  ):
    return sample, sample['loss']
  return measure_on(metrics.final_eval_tokens), sample['loss']


def measure_site(
  measure_on: Callable[[int], dict[str, float]],
  metrics: MetricsOptions,
  final: bool,
) -> dict[str, float]:
  """Adds the 'sample_loss', which is on the same tokens in every evaluation."""
  is_larger = not 0 < metrics.final_eval_tokens <= metrics.eval_tokens
  found, loss = measure_comparably(measure_on, metrics, final and is_larger)
  return found | {'sample_loss': loss}


def export_state(
  trainer: Trainer,
  params: PyTree,
  workdir: pathlib.Path,
  step: int,
  between: Callable[[], None] = lambda: None,
) -> PyTree:
  """Estimates the model state of the final parameters, and stores it."""
  state = trainer.state_for(params, between, Occasion(step))
  model_state.save(workdir, state, params, trainer.param_shapes)
  return state


def columns(measured: Mapping[str, float]) -> dict[str, float | None]:
  """Returns a measurement as the columns of a row of metrics."""
  means = {k: x for k, x in measured.items() if k not in ('tokens', 'capped')}
  return {
    'eval_loss': measured['loss'],
    'eval_accuracy': None,
    **{f'eval_{name}': x for name, x in means.items()},
    'tokens': int(measured['tokens']),
  }


def pause_s(metrics: MetricsOptions, cost_s: float) -> float:
  """Returns the time between evaluations that take `cost_s` each."""
  share = metrics.eval_time_share
  return max(metrics.eval_every_s, cost_s * (1 / share - 1) if share else 0)


def exported_step(workdir: pathlib.Path) -> int | None:
  """Returns the global step of the newest export in the syncer's event log."""
  step = None
  for line in tape.iterate_recent(RunDir(workdir).syncer_tape):
    if line['kind'] == 'exported':
      step = line['global_step']
  return step


def has_final(workdir: pathlib.Path) -> bool:
  """Returns whether the newest export has its final evaluation."""
  with contextlib.suppress(OSError, jsonl.MalformedLineError):
    rows = jsonl.last_rows(
      RunDir(workdir).evaluator_metrics, deferred.LAST_LINES
    )
    steps = [x['global_step'] for x in rows if x.get('final')]
    return max(steps, default=-1) >= (exported_step(workdir) or 0)
  return False


def _say(text: str) -> None:
  # The `evaluator` subcommand prints its rows on stdout.
  logs.remark('evaluation', text)


def warn_of_failure(error: BaseException) -> None:
  if isinstance(error, _NoDataError):
    return
  cause = str(error) if isinstance(error, UserError) else repr(error)
  logs.tell(logs.WARNING, f'the evaluation failed: {cause}')


class AbandonedError(Exception):
  """An evaluation is stopped between two batches."""


class Evaluation:
  """Evaluates Θ periodically on a thread of its own, and once at the end."""

  def __init__(
    self,
    run: RunConfig,
    task: Any,
    *,
    workdir: pathlib.Path,
    endpoint: transport.Endpoint,
    clock: Clock,
    on_row: Callable[[dict[str, Any]], None] | None = None,
    beside: bool = False,
    exported: bool = False,
  ):
    """Compiles nothing yet.

    Args:
      run: The configuration.
      task: The task that is evaluated.
      workdir: The directory that receives `metrics/evaluator.jsonl`.
      endpoint: The connection to the syncer.
      clock: The clock of the run.
      on_row: Receives each row of metrics.
      beside: See `assembly.make_measurer`.
      exported: Whether `workdir` is the syncer's and `finish` will get the
        exported parameters. If so, and periodic evaluation is off, the model is
        neither received nor held during the run.
    """
    self._run = run
    self._task = task
    self._workdir = workdir
    self._clock = clock
    self._on_row = on_row
    self._callback = callbacks.Callback(run)
    self.keeps_best = run.checkpoint.every_s > 0
    self._trainer = assembly.make_measurer(
      run, task, beside=beside, workdir=workdir
    )
    self._evaluator: Evaluator | None = None
    if exported and not (
      run.metrics.eval_every_s or run.metrics.eval_every_steps
    ):
      endpoint.close()
    else:
      planned = assembly.layout(run, self._trainer.param_shapes)
      from diloco_jax.roles import client

      self._evaluator = client.make_evaluator(
        planned, endpoint, self._trainer.param_shapes, clock
      )
    self._metrics = recorder.open_metrics(
      workdir, EVALUATOR, run.metrics.tensorboard
    )
    self._closing = threading.Event()
    self._failure: BaseException | None = None
    self._sample: held_out.Selection | None = None
    self._evaluated: tuple[Version, ...] = ()  # by the last periodic evaluation
    self._begun_at = self._first_wait_s = 0.0
    self._thread = threading.Thread(
      target=inherited.bound(self._follow), name='evaluation', daemon=True
    )

  @property
  def param_shapes(self) -> Any:
    return self._trainer.param_shapes

  @property
  def is_over(self) -> bool:
    """The run has ended and its final parameters are here, or it failed."""
    if self._evaluator is None:
      return exported_step(self._workdir) is not None
    ended = self._evaluator.finished.is_set()
    return ended or self._evaluator.failure is not None

  @property
  def is_connected(self) -> bool:
    return self._evaluator is not None and self._evaluator.is_connected

  def begin(self, *, at_once: bool = False) -> None:
    """`at_once` starts the first evaluation without waiting for an interval."""
    self._begun_at = self._clock.now()
    self._first_wait_s = 0.0 if at_once else self._run.metrics.eval_every_s
    if self._evaluator is not None:
      self._evaluator.begin()
      self._thread.start()

  def close(self) -> None:
    """Stops without a final evaluation, after the batch that is in progress."""
    if self._thread.ident is not None:
      assert self._evaluator is not None
      self._closing.set()
      self._thread.join()
      self._evaluator.close()
    self._metrics.close()

  def finish(
    self, params: Any = None, should_stop: Callable[[], object] = bool
  ) -> dict[str, Any] | None:
    """Stops following the run and does the final evaluation.

    Args:
      params: the exported Θ; None: what this evaluator holds.
      should_stop: Is asked between batches whether to abandon the evaluation.

    Returns:
      The last row, or None where there is no Θ or it was abandoned.
    """

    def between() -> None:
      if should_stop():
        raise AbandonedError

    step = row = None
    if params is not None and RunDir(self._workdir).syncer_tape.exists():
      step = exported_step(self._workdir)
    if self._evaluator is not None:
      self._closing.set()
      self._thread.join()
      if params is None:
        params = getattr(self._evaluator.snapshot(), 'params', None)
      step = step or self._evaluator.global_step
      self._evaluator.close()
    with (
      contextlib.closing(self._metrics),
      contextlib.suppress(AbandonedError),
    ):
      if params is not None:
        between()
        params = self._trainer.put(params)
        row = self._evaluate_finally(params, step or 0, between)
    if self._failure is not None:
      raise RuntimeError('evaluation failed') from self._failure
    return row

  def _follow(self) -> None:
    evaluator = self._evaluator
    assert evaluator is not None
    every = self._run.metrics.eval_every_s
    steps = self._run.metrics.eval_every_steps
    due, due_step = self._begun_at + self._first_wait_s, steps
    while not self._closing.wait(LOOK_EVERY_S):
      if evaluator.failure is not None:
        self._failure = evaluator.failure
        return
      if evaluator.finished.is_set():
        return
      if steps:
        if evaluator.global_step < due_step:
          continue
        due_step = (evaluator.global_step // steps + 1) * steps
      elif every <= 0 or self._clock.now() < due:
        continue
      try:
        wait_s = self._evaluate_periodically(evaluator)
      except Exception as error:  # The next evaluation may succeed.
        warn_of_failure(error)
        wait_s = every
      due = self._clock.now() + wait_s

  def _evaluate_periodically(self, evaluator: Evaluator) -> float:
    """Evaluates Θ if it has changed, and returns how long to pause.

    The first evaluation finds out what one costs. If that is more than the run
    can afford yet, it stops early, and the pause comes first.
    """
    snapshot = evaluator.snapshot()
    if snapshot is None or snapshot.versions == self._evaluated:
      return 0.0
    metrics, began = self._run.metrics, self._clock.now()
    step, versions = snapshot.global_step, snapshot.versions
    params = self._trainer.put(snapshot.params)
    del snapshot  # It would keep the anchors that newer versions replace.
    is_first = self._sample is None
    if self._sample is None:
      self._sample = _choose(self._trainer, self._task, metrics.eval_tokens)
    tokens = self._sample.tokens or 0
    meter = _Meter(self._sample, self._clock.now)
    affordable_s = math.inf
    if is_first and metrics.eval_time_share and not metrics.eval_every_steps:
      earned_s = metrics.eval_time_share * (began - self._begun_at)
      affordable_s = metrics.eval_every_s + earned_s

    def check() -> None:
      if self._closing.is_set() or meter.seconds_for(tokens) > affordable_s:
        raise AbandonedError

    try:
      state = self._trainer.state_for(
        params, check, Occasion(step, is_final=False)
      )
      measured = meter.evaluate(self._trainer, params, check, state)
    except AbandonedError:
      cost_s = meter.seconds_for(tokens)
      if not self._closing.is_set():
        _say(
          f'periodic evaluation: {tokens:,} held-out tokens take about '
          f'{duration_text(cost_s)}, so the first result is due in '
          f'{duration_text(pause_s(metrics, cost_s) + cost_s)}; lower '
          'metrics.eval_tokens for more frequent results'
        )
      return pause_s(metrics, cost_s)
    self._evaluated = versions
    measured = self._callback.on_evaluation(
      measured, step, params, self._trainer.frozen, state
    )
    self._keep_if_best(params, step, measured['loss'])
    self._record(step, measured, final=False, capped=self._sample.capped)
    if is_first:  # Compiling and counting do not recur.
      return pause_s(metrics, meter.seconds_for(tokens))
    return pause_s(metrics, self._clock.now() - began)

  def _evaluate_finally(
    self, params: PyTree, step: int, between: Callable[[], None]
  ) -> dict[str, Any]:
    state = export_state(self._trainer, params, self._workdir, step, between)
    measure_on = functools.partial(
      measure,
      self._trainer,
      self._task,
      params,
      progress=lambda text: _say(f'final evaluation: {text}'),
      state=state,
      between=between,
    )
    measured, loss = measure_comparably(
      measure_on, self._run.metrics, final=True
    )
    measured = self._callback.on_evaluation(
      measured, step, params, self._trainer.frozen, state
    )
    if measured['capped']:
      _say(
        f'final evaluation: a sample of {measured["tokens"]:,} held-out tokens;'
        ' metrics.final_eval_tokens=0 evaluates all of them'
      )
    self._keep_if_best(params, step, loss)
    more = {}
    sample = getattr(self._task, 'sample', None)
    if sample is not None:
      from diloco_jax.data.text import tokenizer

      is_bytes = tokenizer.is_bytes(getattr(self._run.data, 'tokenizer', ''))
      count = SAMPLE_BYTES if is_bytes else SAMPLE_TOKENS
      more['sample'] = sample(
        self._trainer.whole(params), count, jax.random.key(0)
      )
    return self._record(
      step, measured, final=True, capped=measured['capped'], **more
    )

  def _keep_if_best(self, params: PyTree, step: int, loss: float) -> None:
    if self.keeps_best and not RunDir(self._workdir).site_metrics.exists():
      best_model.offer(self._workdir, params, step, loss)

  def _record(
    self, global_step: int, measured: dict[str, float], **more: object
  ) -> dict[str, Any]:
    row: dict[str, Any] = {
      't_s': round(self._clock.now(), 3),
      'global_step': global_step,
      **columns(measured),
      **more,
    }
    self._metrics.row(**row)
    if self._on_row is not None:
      self._on_row(row)
    return row


def open_evaluation(
  run: RunConfig,
  task: Task,
  workdir: pathlib.Path,
  endpoint: transport.Endpoint | None = None,
  *,
  on_row: Callable[[dict[str, Any]], None] | None = None,
  beside: bool = False,
  exported: bool = True,
) -> Evaluation:
  """Returns an `Evaluation` on the clock of the run in `workdir`, if any.

  Without an endpoint, it connects to the syncers that `workdir` names.
  """
  task = assembly.with_workers(run, task)
  run_dir = RunDir(workdir)
  if endpoint is None:
    from diloco_jax.roles import client

    endpoint = client.open_endpoint(
      discovery.addresses(run, workdir),
      discovery.read_token(run_dir.token),
      run.launch.transport,
    )
  clock = discovery.clock(workdir) if run_dir.started.exists() else RealClock()
  return Evaluation(
    run, task, workdir=workdir, endpoint=endpoint, clock=clock,
    on_row=on_row, beside=beside, exported=exported,
  )  # fmt: skip
