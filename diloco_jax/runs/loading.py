"""The model of a run that is over."""

from collections.abc import Callable, Mapping
import dataclasses
import functools
import pathlib
from typing import Any, NamedTuple

import jax

from diloco_jax.bucket import reading
from diloco_jax.config import model_record
from diloco_jax.config import overrides
from diloco_jax.config import serialization
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import provenance
from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.migrations import script_checkpoints
from diloco_jax.migrations import script_folders
from diloco_jax.models.pretrained import architecture
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import jax_context
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.corpus import island_data
from diloco_jax.runs.directory import code
from diloco_jax.runs.directory import task_object
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.storage import named
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.telemetry import logs
from diloco_jax.training import frozen
from diloco_jax.training import validation


class _Pair(NamedTuple):
  task: Any
  params: Any  # in the dtypes of `task.init`, on the default device


class Trained(_Pair):
  """A trained model, which unpacks as `task, params` and also has `state`."""

  _find_state: Callable[[], PyTree] | None = None

  @functools.cached_property
  def state(self) -> PyTree:
    """The model state, such as BatchNorm statistics, for `task.loss`.

    It is the one that the final evaluation used. If none is stored for these
    parameters, it is estimated from training batches on first use.
    """
    if self._find_state is None:
      raise AttributeError('only a model from diloco_jax.load has its state')
    return jax.device_put(self._find_state())


def _state(
  folder: pathlib.Path, run: RunConfig, task: Task, params: PyTree
) -> PyTree:
  shapes, like = validation.init_shapes(task, jax.random.key(run.seed))
  reported = model_state.read_reported(folder)
  like = model_state.with_keys(like)
  if not jax.tree.leaves(like):
    return like if reported is None else reported
  if named.specs(reported) == named.specs(like):
    return named.restored(like, named.named(reported))
  params, shapes = (frozen.split(task, x)[0] for x in (params, shapes))
  stored = (
    model_state.read(folder, like, params, shapes) if reported is None else None
  )
  if stored is not None:
    return stored
  fix = "load a site's own folder, or pass a task that has data"
  island_data.refuse_demo(folder, task, 'to estimate the model state from', fix)
  run = assembly.without_optimizer(run)
  with jax_context.without_mesh(task, run):
    if not overrides.has_sites(run):  # Their files may be gone.
      task = assembly.with_workers(run, task)
    trainer = assembly.make_measurer(run, task, beside=True, workdir=folder)
    return jax.device_get(trainer.state_for(trainer.put(params)))


def load(
  workdir: str | pathlib.Path,
  task: Any = None,
  *,
  step: int | str | None = None,
) -> Trained:
  """Returns the task and the newest saved parameters of a run.

  If the run is in progress or was killed, they come from the syncer's last
  checkpoint, and a warning names its step.

  Args:
    workdir: The run directory or its URL.
    task: The task that was trained, its factory or the factory's import path. By
      default, the one that the run's configuration names, if you have trained with
      it or passed its path before.
    step: Selects a milestone of `checkpoint.keep_every` instead, or with
      'best' the model with the lowest held-out loss.

  Raises:
    UserError: The directory holds no run, or one that has saved nothing.

  Example:
    >>> _ = diloco_jax.run(task, config, 'virtual', 'runs/line')
    >>> trained = diloco_jax.load('runs/line', task)
    >>> print(trained.params['w'].round(1))
    [ 1. -2.]
  """
  workdir = model_folder(workdir, step)
  folder = pathlib.Path(workdir).absolute()
  if isinstance(task, str):
    name_code(workdir, {'task': task})
    task = None
  run = configuration(workdir)
  if task is None:
    user_code.check_trusted(
      user_code.named(run, ['task']),
      lambda _: f'task={run.task!r} to diloco_jax.load',
    )
    task = task_object.remade(run, folder)
    if isinstance(task, LanguageModelTask):
      task.lacks_tokenizer = model_record.lacks_tokenizer(
        folder, task.data.tokenizer
      )
      task.has_begin = model_record.read(folder).has_begin
  elif user_objects.is_factory(task):
    task = assembly.make_task(user_objects.with_factory(run, task))
  shapes = assembly.model_shapes(task, run.seed)
  params = jax.device_put(warm_start.read_run(folder, shapes, step))
  trained = Trained(task, params)
  trained._find_state = functools.partial(_state, folder, run, task, params)
  return trained


def name_code(workdir: locations.Location, given: Mapping[str, str]) -> None:
  """Trusts the import paths that the user repeats for a run. Raises UserError."""
  if given:
    folder = RunDir(reading.local(workdir, reading.CONFIG)).last_trained().root
    code.allow_named(configuration(folder), folder, given)


def model_folder(
  workdir: locations.Location, step: int | str | None
) -> pathlib.Path:
  """Returns the local folder with the model that a run or a site trained last."""
  given = RunDir(reading.local(workdir, reading.MODEL, step))
  last = given.last_trained()
  if last is not given:
    logs.remark(
      'model', f'this site has followed a branch, so {last.root} is used'
    )
  return last.root


def with_tokenizer(
  run: RunConfig, workdir: pathlib.Path, name: str | None
) -> RunConfig:
  """Returns `run` with the tokenizer that a command names for its token files.

  Raises:
    UserError: The run has another tokenizer, or this one does not fit the model.
  """
  if name is None:
    return run
  if not isinstance(run.data, DataOptions):
    raise UserError([Problem('--tokenizer', name, 'none for images', '')])
  own = run.data.tokenizer
  tokenizer.check_vocabulary(name, getattr(run.model, 'vocab', 0))
  if model_record.can_name_tokenizer(workdir, own, name):
    return dataclasses.replace(
      run, data=dataclasses.replace(run.data, tokenizer=name)
    )
  if tokenizer.digest(own) not in tokenizer.digests(name):
    expected = (
      f'the tokenizer that the model was trained with ({own or "bytes"})'
    )
    raise UserError([Problem('--tokenizer', name, expected, 'leave it out')])
  return run


def configuration(workdir: str | pathlib.Path) -> RunConfig:
  """Returns a run's configuration, with paths that hold in any directory.

  Its code can then be imported if the user has trained with it or named it before.

  Raises:
    UserError: The folder holds no run.
  """
  folder = reading.local(workdir, reading.CONFIG).absolute()
  if not folder.exists():
    got = 'no such directory'
    raise UserError([Problem(str(workdir), got, 'a run directory', '')])
  if script_folders.checkpoints(RunDir(folder)):
    run = script_checkpoints.configuration(RunDir(folder))
    code.allow_trusted(run, folder)
    return run
  if not RunDir(folder).config.is_file():
    problem = Problem(
      str(workdir),
      'no exported model',
      'the folder of a run that is over',
      'a run exports when it ends, also by Ctrl-C',
    )
    raise UserError([problem])
  run = serialization.load(folder)
  code.allow_trusted(run, folder)
  inputs = RunDir(folder).provenance
  data = provenance.located(inputs, run.data)
  if copy := provenance.tokenizer_copy(inputs):
    data = dataclasses.replace(data, tokenizer=str(copy))
  return dataclasses.replace(run, data=data)


def language_model(run: RunConfig, verb: str) -> LanguageModelTask:
  """Returns the run's task, or raises UserError if it is another kind."""
  task = assembly.make_task(run)
  if not isinstance(task, LanguageModelTask):
    got = f'a run of the task {run.task}'
    fix = 'diloco_jax.load reads the parameters of any run'
    raise UserError([Problem(verb, got, 'one of language_model', fix)])
  return task


def context_length(workdir: pathlib.Path, task: LanguageModelTask) -> int:
  """Returns the longest sequence that the model or its base was trained for."""
  config = provenance.base_config(RunDir(workdir).provenance)
  base = architecture.with_defaults(config).get('max_position_embeddings')
  trained = max(task.data.sequence, model_record.read(workdir).context)
  return max(trained, base if isinstance(base, int) else 0)


def sampling_length(workdir: pathlib.Path, task: LanguageModelTask) -> int:
  """Returns `context_length`, or the base's sliding window if that is shorter."""
  config = provenance.base_config(RunDir(workdir).provenance)
  length = context_length(workdir, task)
  return min(length, architecture.sliding_window(config) or length)
