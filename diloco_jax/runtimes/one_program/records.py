"""Writes the event log, metrics and models that a syncer and its islands would."""

import collections
from collections.abc import Mapping
import contextlib
import math
import pathlib

import jax
import numpy as np

from diloco_jax import algorithm
from diloco_jax.algorithm import agreement
from diloco_jax.protocol import messages
from diloco_jax.protocol import mixing
from diloco_jax.protocol import settings
from diloco_jax.protocol.branch_point import Point
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import evaluator
from diloco_jax.roles import recorder
from diloco_jax.run_dir import EVALUATOR
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.saved_models import milestones
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import newest
from diloco_jax.runs.saved_models import progress
from diloco_jax.runs.saved_models import spike_warnings
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.runtimes.one_program.program import Report
from diloco_jax.runtimes.one_program.saving import Position
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.syncer.statistics import Statistics
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import metrics
from diloco_jax.telemetry.event_log import tape
from diloco_jax.training import utilization

_ROW_EVERY_S = 1.0  # There is also a row in every period.


def _abandoned(workdir: pathlib.Path, step: int) -> int:
  """Returns the tokens, times parameters, of the merges that a resume takes again."""
  sizes: list[int] = []
  later: collections.Counter[int] = collections.Counter()  # By step.
  for line in tape.iterate_tape(RunDir(workdir).syncer_tape, events=False):
    if line['kind'] == 'run_started':
      sizes, first = line['sizes'], line.get('resumed_step', math.inf)
      later = collections.Counter({k: x for k, x in later.items() if k < first})
    elif line['kind'] == 'merge' and line['global_step'] >= step:
      tokens = sum(x[4] for x in line['inputs'])
      later[line['global_step']] += tokens * sizes[line['fragment']]
  return later.total()


class Records:
  """The run directory, as the first process writes it."""

  def __init__(self, program: Program, workdir: pathlib.Path, start: Position):
    self._program, self.workdir = program, workdir
    run, sizes = program.run, program.layout.sizes
    self._now = discovery.clock(workdir).now
    self._opened = contextlib.ExitStack()
    self._statistics = Statistics(sizes)
    self._row_at = -math.inf
    last = newest.last_decisions(workdir)
    self._incarnation = last.get('run_started', {}).get('incarnation', 0) + 1
    _, self._merges = last.get('merge', {}).get('round', (0, 0))
    self._tape = tape.TapeWriter(
      RunDir(workdir).syncer_tape, recorder.sealing_of(run)
    )
    self._opened.callback(self._tape.close)
    self._syncer, self._evaluator = self._open(SYNCER), self._open(EVALUATOR)
    peak = utilization.mesh_peak(program.trainer, run.mesh.peak_tflops)
    meter = None
    if peak:
      meter = utilization.Meter(
        program.trainer, run.inner.accumulate, peak / run.island_count
      )
    self._islands = []
    for m, tokens in enumerate(start.tokens):
      writer = self._open(island_name(m))
      writer.derived = meter
      self._islands.append(
        metrics.IslandMetrics(
          writer,
          self._incarnation,
          self._now,
          step=start.step,
          tokens=tokens,
          background=False,
          brief=run.metrics.brief,
        )
      )
      self._opened.callback(self._islands[-1].flush)
    branch = {'first_step': run.branch.step, 'first_tokens': run.branch.tokens}
    reached = last.get('merge', {}).get('global_step', -1)
    abandoned = _abandoned(workdir, start.step) if reached >= start.step else 0
    resumed = {'resumed_step': start.step, 'abandoned_token_params': abandoned}
    self._log(
      'run_started', one_program=True, incarnation=self._incarnation,
      islands=run.island_count, sizes=sizes, period=run.sync.period,
      steps=run.steps, mode=settings.LOCK_STEP,
      **(branch if run.branch_from else {}), **(resumed if abandoned else {}),
    )  # fmt: skip
    self._spikes = spike_warnings.Watch(run, workdir)
    if (
      milestones.set_aside(RunDir(workdir), 0, start.step)
      or reached > start.step
    ):
      self._row(start.step, abandoned_after=start.step)

  def _open(self, who: str) -> metrics.MetricsWriter:
    writer = recorder.open_metrics(
      self.workdir, who, self._program.run.metrics.tensorboard
    )
    return self._opened.enter_context(contextlib.closing(writer))

  def _log(self, kind: str, **fields: object) -> None:
    self._tape.append(kind, fields, self._now(), durable=kind != 'merge')

  def step(
    self,
    position: Position,
    report: Report,
    seconds: float,
    data: metrics.DataTimes,
  ) -> None:
    """Records a finished step."""
    step, losses = position.step, report.losses.tolist()
    values = {name: x.tolist() for name, x in report.metrics.items()}
    for m, island in enumerate(self._islands):
      if math.isfinite(losses[m]):
        own = {name: x[m] for name, x in values.items()}
        island.step(
          step,
          position.tokens[m],
          losses[m],
          0.0,
          seconds,
          data=data,
          metrics=own,
        )
        if fields := self._spikes.add(m, self._incarnation, step, losses[m]):
          self._row(step, **fields)
      else:
        island.step(step, position.tokens[m], None, 0.0, seconds, data=data)
      if step == 1:  # Its row has the initial model's loss.
        island.flush()
    for p in np.flatnonzero(report.merged).tolist():
      self._merge(step, p, report)
    if (
      step % self._program.run.sync.period == 0
      or self._now() - self._row_at > _ROW_EVERY_S
    ):
      self._row(step)

  def merge_metrics(self, step: int, fields: Mapping[str, float]) -> None:
    if fields:
      self._row(step, **fields)

  def skip(self, island: int, step: int, samples: messages.SampleRange) -> None:
    self._islands[island].skip(step, [samples])

  def _merge(self, step: int, fragment: int, report: Report) -> None:
    merge = jax.tree.map(lambda x: np.asarray(x)[fragment], report.merges)
    inputs = [
      (m, self._incarnation, 0, round(steps), round(tokens), tokens**2 / steps)
      for m, (tokens, steps) in enumerate(merge.work.tolist())
      if tokens
    ]
    moved = int(np.count_nonzero(merge.norms))
    cosine = (
      agreement.mean_cosine(float(merge.agreement), moved)
      if moved > 1
      else None
    )
    self._statistics.put(
      fragment,
      agreement.Measured(float(merge.norms.sum()) / len(inputs), cosine),
    )
    self._merges += 1
    with contextlib.suppress(OSError):  # The metrics warn of a full disk.
      self._log(
        'merge',
        round=(self._incarnation, self._merges),
        fragment=fragment,
        global_step=step - 1,  # A syncer logs the step before the merge.
        inputs=inputs,
        steps=[(m, step) for m in range(len(self._islands))],
        drain=step == self._program.run.steps,
      )

  def _row(self, step: int, **fields: object) -> None:
    self._row_at = self._now()
    self._syncer.row(
      t_s=round(self._row_at, 3),
      incarnation=self._incarnation,
      global_step=step,
      merges=self._merges,
      **self._statistics.row(),
      **fields,
    )

  def flush(self) -> None:
    """Writes the islands' steps since their last rows."""
    for island in self._islands:
      island.flush()

  def evaluation(
    self, step: int, measured: Mapping[str, float], *, final: bool
  ) -> None:
    self.flush()
    self._evaluator.row(
      t_s=round(self._now(), 3),
      global_step=step,
      **evaluator.columns(measured),
      final=final,
      capped=measured['capped'],
    )

  def milestone(
    self,
    params: PyTree,
    point: Point,
    outer: Mapping[str, np.ndarray],
    trained_state: PyTree,
  ) -> None:
    layout = self._program.planned.partition
    values = {
      k: x
      for p in range(len(layout.sizes))
      for k, x in layout.take(params, p).items()
    }
    state = model_state.on_host(trained_state)
    part = milestones.Part(values, outer, state, point)
    try:
      milestones.write(RunDir(self.workdir), 0, part)
    except (OSError, ValueError) as error:
      logs.tell(
        logs.WARNING,
        f'the milestone of step {point.step} could not be written: {error}',
      )

  def saved(self, position: Position, trained_state: PyTree) -> None:
    """Records what others need to know of a checkpoint or an exported model."""
    model_state.save_trained(self.workdir, trained_state)
    with contextlib.suppress(OSError):  # The metrics warn of a full disk.
      if position.data.keys:
        self._log(
          mixing.ROWS_READ,
          global_step=position.step,
          keys=position.data.keys,
          positions=list(position.data.by_source().values()),
        )

  def export(
    self, position: Position, params: PyTree, reason: str, point: Point
  ) -> None:
    """Writes the global model, and records why training has ended."""
    run, step = self._program.run, position.step
    parameters.save(RunDir(self.workdir).model, params, progress.notes(point))
    self._row(step)
    shared = {
      'global_step': step,
      'reason': reason,
      'params_digest': algorithm.tree_digest(named.named(params)),
    }
    self._log(
      'exported',
      steps=run.steps,
      epochs=getattr(run.data, 'epochs', 0),
      data=position.data._asdict(),
      **shared,
    )
    self._log('finished', merges=self._merges, **shared)

  def close(self) -> None:
    self._opened.close()
