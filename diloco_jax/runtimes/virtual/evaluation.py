"""Evaluates the global model of a virtual run, which takes no simulated time."""

from collections.abc import Iterator
import contextlib
import functools
import pathlib

import jax

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import evaluator as evaluator_role
from diloco_jax.roles import recorder
from diloco_jax.run_dir import SITES
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.memory import virtual_memory
from diloco_jax.runs.saved_models import best_model
from diloco_jax.runtimes.virtual.contents import Contents
from diloco_jax.runtimes.virtual.writing import Writer
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import sites
from diloco_jax.training.model_evaluation import Occasion
from diloco_jax.training.trainer import Trainer


@contextlib.contextmanager
def only_warning() -> Iterator[None]:
  """Lets a run go on after a failed evaluation."""
  try:
    yield
  except Exception as error:  # The task's code may raise anything.
    evaluator_role.warn_of_failure(error)


class Evaluation:
  """Measures the held-out loss, and keeps the best model if `keeps` is set."""

  def __init__(
    self,
    run: RunConfig,
    task: Task,
    contents: Contents,
    workdir: pathlib.Path,
    writer: Writer,
    *,
    keeps: bool,
  ) -> None:
    self._keeps = keeps and bool(run.checkpoint.every_s)
    self._run = run
    self._writer = writer
    self._best_loss = best_model.kept_loss(workdir)
    self._task = task
    self._contents = contents
    self._shared, self.callback = contents.shared, contents.callback
    self._workdir = workdir
    # A data-parallel job is evaluated like the islands that it stands for.
    self._islands = overrides.as_islands(run)
    self._data = IslandData(self._islands, getattr(task, 'of_one_island', task))
    self._sites = sites.Sites()
    self._trainers: dict[str, Trainer] = {}
    if (path := RunDir(workdir).site_metrics).exists():  # The run has resumed.
      for row in reader.read_rows(path):
        self._sites.on_evaluation(row)

  def evaluate_start(self) -> None:
    with only_warning():
      self.evaluate_sites(self._contents.initial, self._run.branch.step, 0.0)

  def _trainer_of(self, site: str, run: RunConfig, task: Task) -> Trainer:
    if not self._run.has_workers:
      return self._contents.trainer_of(run)
    if site not in self._trainers:  # No training step is compiled for it.
      each, _ = virtual_memory.groups(run, jax.local_device_count())
      devices = jax.local_devices()[:each]
      self._trainers[site] = assembly.make_trainer(
        run, task, devices, self._workdir
      )
    return self._trainers[site]

  def evaluate_sites(
    self,
    params: PyTree,
    step: int,
    now: float,
    *,
    final: bool = False,
    keeps: bool = False,
  ) -> None:
    """Logs the held-out loss of each site's own data, if the run has sites."""
    run = self._run
    losses: dict[str, float] = {}
    if not self._data.is_site:
      return
    islands = assembly.island_tasks(self._islands, self._task)
    for index, (own, task) in enumerate(islands):
      key = IslandData(own, task).site_key(index)
      if key in losses:
        continue
      trainer = self._trainer_of(key, own, task).evaluating(
        self._contents.trained_state,
        functools.partial(self._contents.mean_state, [index]),
      )
      placed = trainer.put(params)
      if final and not losses and self._data.is_unused:
        state = evaluator_role.export_state(
          trainer, placed, self._workdir, step
        )
      else:
        state = trainer.state_for(placed, occasion=Occasion(step, final))
      measure = functools.partial(
        evaluator_role.measure, trainer, task, placed, state=state
      )
      found = evaluator_role.measure_site(measure, run.metrics, final)
      if self._data.is_unused:
        found = self.callback.on_evaluation(
          found, step, params, trainer.frozen, state
        )
      row: jsonl.Row = {
        't_s': round(now, 3),
        'global_step': step,
        'final': final,
      }
      row |= {'island': index, 'site': key, **evaluator_role.columns(found)}
      writer = recorder.open_metrics(self._workdir, SITES)
      with contextlib.closing(writer):
        writer.row(**row)
      self._sites.on_evaluation(row)
      losses[key] = row[sites.LOSS]
    self._writer.finish()  # The kept model's losses are read from the disk.
    if keeps and best_model.suits_sites(self._workdir, losses, self._sites):
      self._keep(params, step, losses)

  def _keep(self, params: PyTree, step: int, losses: dict[str, float]) -> None:
    write = functools.partial(
      best_model.keep, self._workdir, step=step, losses=losses
    )
    # A callback may read the folder.
    self._writer.start(write, params, waits=self.callback.wants_evaluations)

  def evaluate(
    self, params: PyTree, step: int, now: float, *, final: bool
  ) -> dict[str, float]:
    self.evaluate_sites(params, step, now, final=final, keeps=self._keeps)
    if self._sites.losses and self._data.is_unused:
      return {}
    placed = self._shared.put(params)
    if final and self._contents.writes_models:
      state = evaluator_role.export_state(
        self._shared, placed, self._workdir, step
      )
    else:
      state = self._shared.state_for(placed, occasion=Occasion(step, final))
    metrics = self._run.metrics
    measure_on = functools.partial(
      evaluator_role.measure, self._shared, self._task, placed, state=state
    )
    if metrics.eval_every_steps:
      measured, loss = evaluator_role.measure_comparably(
        measure_on, metrics, final=final
      )
    else:
      measured = measure_on(metrics.final_eval_tokens)
      loss = measured['loss']
    if self._keeps and not self._sites.losses and loss < self._best_loss:
      self._best_loss = loss
      self._keep(params, step, {'': loss})
    return self.callback.on_evaluation(
      measured, step, params, self._shared.frozen, state
    )
