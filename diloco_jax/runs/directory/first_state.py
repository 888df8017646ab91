"""Finds the model state, such as BatchNorm statistics, that `init_from` supplies."""

import dataclasses
import pathlib

import jax
import numpy as np

from diloco_jax.config import pretrained
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import BEST
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.storage import described
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.tasks.base import Task
from diloco_jax.training import frozen
from diloco_jax.training import validation

Named = dict[str, np.ndarray]


def _evaluated(
  folder: pathlib.Path, step: int | str | None, like: PyTree, shapes: PyTree
) -> Named:
  """Returns the state with which a run has evaluated this model, if it is stored."""
  if (reported := model_state.read_reported(folder)) is not None:
    return named.named(reported) if step is None else {}
  paths = set(named.leaves_by_name(shapes))
  trained = warm_start.only(
    shapes, paths - warm_start.frozen_paths(folder, shapes)
  )
  try:
    params = warm_start.read_run(folder, trained, step)
    return named.named(model_state.read(folder, like, params, trained))
  except UserError:  # The new model has other layers.
    return {}


def _trained(folder: pathlib.Path, step: int | str | None) -> Named:
  """Returns an island's state at a milestone, or else the newest one."""
  run_dir = RunDir(folder)
  places = [run_dir.island_state]
  if step not in (None, BEST):
    places.insert(0, run_dir.milestone_state(step))
  for place in places:
    with parameters.reporting_damage(place, 'intact model state'):
      deferred.require(place)
      if values := described.load(place):
        return dict(values)
  return {}


def _estimated(run: RunConfig, task: Task, trained: PyTree) -> PyTree:
  """Estimates the statistics of the initial parameters, also in frozen layers."""
  migrated = dataclasses.replace(run.migrated, loads_model_state=False)
  run = assembly.without_optimizer(dataclasses.replace(run, migrated=migrated))
  trainer = assembly.make_measurer(
    run, assembly.with_workers(run, task), beside=True
  )
  params = trainer.put(assembly.initial_params(run, task))
  return trainer.evaluation.state_for(params, lambda: trained)


def find(run: RunConfig, task: Task, *, reads_data: bool) -> Named:
  """Returns the first model state of a new run, which is empty without `init_from`.

  Raises:
    UserError: Frozen layers need a state that is neither stored nor computable here.
  """
  if not run.init_from:
    return {}
  key = jax.random.key(run.seed)
  shapes, like = validation.init_shapes(task, key)
  if not jax.tree.leaves(like):
    return {}
  like = model_state.with_keys(like)
  wanted, stored, is_exact = named.specs(like), {}, False
  if source := pretrained.source_run(run.init_from):
    stored = _evaluated(*source, like, shapes)
    is_exact = bool(stored)
    stored = stored or _trained(*source)
  found = {
    name: np.asarray(x, wanted[name].dtype)
    for name, x in stored.items()
    if name in wanted and np.shape(x) == wanted[name].shape
  }
  initial = jax.jit(lambda key: task.init(key)[1])(key)
  state = named.restored(like, named.named(initial) | found)
  # Each evaluation estimates the statistics of the layers that are trained.
  if frozen.split(task, shapes)[1] is not None and not is_exact:
    if reads_data:
      state = _estimated(run, task, state)
    elif not found:
      got = 'a model without the state that its frozen layers need'
      fix = 'load the frozen parameters and their state in task.init instead'
      raise UserError([Problem(f'init_from={run.init_from}', got, '', fix)])
  return model_state.on_host(state)
