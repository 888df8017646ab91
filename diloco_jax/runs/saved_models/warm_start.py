"""Reads the initial parameters that `init_from` names."""

from collections.abc import Iterator
import contextlib
import dataclasses
import functools
import os
import pathlib
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp

from diloco_jax import algorithm
from diloco_jax.config import model_record
from diloco_jax.config import pretrained as pretrained_config
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import provenance
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import BEST
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import parse_step
from diloco_jax.runs.saved_models import best_model
from diloco_jax.runs.saved_models import milestones
from diloco_jax.runs.saved_models import newest
from diloco_jax.storage import arrays
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import frozen

if TYPE_CHECKING:
  from diloco_jax.models.pretrained import weights

if TYPE_CHECKING:
  from diloco_jax.tasks.text import TextTask

_replacements: dict[str, str] = {}


@contextlib.contextmanager
def replaced(source: str, copy: str) -> Iterator[None]:
  """Makes this process take frozen parameters from its own copy of a model."""
  _replacements[source] = os.path.expanduser(copy)
  try:
    yield
  finally:
    _replacements.pop(source, None)


def located(run: RunConfig) -> RunConfig:
  """Returns `run` with this process's copy of `init_from`, if it has one."""
  source = _replacements.get(run.init_from, run.init_from)
  return dataclasses.replace(run, init_from=source)


def load(run: RunConfig, task: Task, shapes: PyTree) -> PyTree:
  """Returns the parameters on the host, in the structure of `shapes`.

  A task with frozen parameters may add trainable ones, such as adapters, that
  the checkpoint lacks. They are returned as None.

  Raises:
    UserError: The checkpoint cannot be read or does not fit the task.
  """
  _say(f'loading the initial parameters from {run.init_from}')
  if source := pretrained_config.source_run(run.init_from):
    return jax.device_get(_read_source(task, shapes, *source))
  checkpoint, shapes = open_base(run, task, shapes)
  # A frozen model never needs more precision than it is held in.
  dtype = jnp.bfloat16 if run.lora.base_dtype == 'bfloat16' else jnp.float32
  leaves = [
    checkpoint.read(path, dtype if run.lora.rank else jnp.float32)
    for path in algorithm.leaf_names(shapes)
  ]
  return jax.tree.unflatten(jax.tree.structure(shapes), leaves)


def is_from_run(run: RunConfig) -> bool:
  """Returns whether `init_from` names a run, and not a Hugging Face model."""
  return (
    pretrained_config.source_run(run.init_from, with_model=False) is not None
  )


def load_frozen(run: RunConfig, task: Task, shapes: PyTree) -> PyTree:
  """Returns the base of a LoRA run from a Hugging Face model, and else None.

  Its leaves are `arrays.Lazy`.
  """
  if not run.lora.rank or is_from_run(run):
    return None
  _say(f'loading the initial parameters from {run.init_from}')
  checkpoint, shapes = open_base(run, task, shapes)
  leaves = (
    arrays.Lazy(
      x.shape, x.dtype, functools.partial(checkpoint.read, path, x.dtype)
    )
    for path, x in named.leaves_by_name(shapes).items()
  )
  return jax.tree.unflatten(jax.tree.structure(shapes), leaves)


def load_adapter(run: RunConfig, task: Task, shapes: PyTree) -> PyTree:
  """Returns the trainable parameters from `lora.adapter`. Raises UserError."""
  if is_from_run(run):
    expected = "the adapter's base, as a Hugging Face model"
    raise UserError([Problem('init_from', 'a run', expected, '')])
  like, _ = frozen.split(task, shapes)
  wanted = {k: x.shape for k, x in named.leaves_by_name(like).items()}
  from diloco_jax.models.pretrained import peft_format

  found = peft_format.Adapter(run.lora.adapter).read(
    wanted, open_base(run, task, shapes)[0], run.lora.token_ids
  )
  return jax.tree.unflatten(jax.tree.structure(like), found.values())


def only(shapes: PyTree, paths: set[str]) -> PyTree:
  """Returns `shapes` with None in place of every leaf at another path."""
  leaves = named.leaves_by_name(shapes)
  kept = [x if path in paths else None for path, x in leaves.items()]
  return jax.tree.unflatten(jax.tree.structure(shapes), kept)


def frozen_paths(folder: pathlib.Path, shapes: PyTree) -> set[str]:
  """Returns the paths of those parameters that a stored run has frozen."""
  return parameters.held(RunDir(folder).frozen, shapes)


def _read_source(
  task: Task, shapes: PyTree, folder: pathlib.Path, step: int | str | None
) -> PyTree:
  _, fixed = frozen.split(task, shapes)
  if fixed is not None:
    with contextlib.suppress(OSError, ValueError):  # `read_run` reports them.
      if paths := parameters.held(RunDir(folder).model, shapes):
        paths |= frozen_paths(folder, shapes)
        shapes = only(shapes, paths.union(algorithm.leaf_names(fixed)))
  return read_run(folder, shapes, step)


def open_base(
  run: RunConfig, task: Task, shapes: PyTree
) -> tuple['weights.Checkpoint', PyTree]:
  """Opens a checkpoint of all parameters, or of exactly the frozen ones."""
  _, fixed = frozen.split(task, shapes)
  if run.lora.rank:
    return _open(run, task, fixed), fixed
  if fixed is not None:
    with contextlib.suppress(UserError):
      return _open(run, task, fixed), fixed
  return _open(run, task, shapes), shapes


def check(
  run: RunConfig, task: Task, shapes: PyTree, workdir: pathlib.Path
) -> None:
  """Downloads and checks `init_from` before any process of a run starts.

  A run that resumes does not need it any more, and neither does a branch.

  Raises:
    UserError: The checkpoint cannot be used, or the tokenizer has changed.
  """
  if run.lora.rank and getattr(task, 'lora', None) != run.lora:
    got = f'{run.lora.rank}, but the task has other adapters or none'
    fix = 'pass lora=config.lora to LanguageModelTask, from a resolved config'
    raise UserError([Problem('lora.rank', got, '', fix)])
  if run.branch_from and not pretrained_config.is_run(workdir):
    return
  if run.lora.adapter and not pretrained_config.is_run(workdir):
    load_adapter(run, task, shapes)
    _say(
      f'continuing {run.lora.adapter} with its rank {run.lora.rank}, alpha and targets'
    )
  if pretrained_config.is_run(workdir):
    provenance.check_tokenizer(RunDir(workdir).provenance, _tokenizer(run))
  elif source := pretrained_config.source_run(run.init_from):
    _read_source(task, shapes, *source)
    _say(
      f'only the model comes from {run.init_from}; the data is read from its start'
    )
  elif run.init_from:
    checkpoint, _ = open_base(run, task, shapes)
    is_narrow = run.lora.rank and run.lora.base_dtype == 'bfloat16'
    if is_narrow and not checkpoint.is_bfloat16:
      text = f'lora.base_dtype=bfloat16 rounds the weights of {run.init_from}'
      _say(text)


def record(run: RunConfig, workdir: pathlib.Path) -> None:
  """Writes `DIR/provenance`; call it before the configuration is saved."""
  base = None
  record = model_record.of_stage(run)
  if run.init_from and not (
    run.branch_from or pretrained_config.is_run(workdir)
  ):
    if source := pretrained_config.source_run(run.init_from):
      base = RunDir(source[0]).provenance
      record = record.joined(model_record.read(source[0]))
    else:
      base = hub.fetch(run.init_from, provenance.BASE_FILES)
      record = record._replace(has_token_ids=not _tokenizer(run))
  RunDir(workdir).provenance.mkdir(exist_ok=True)
  model_record.extend(workdir, record)
  provenance.record(
    RunDir(workdir).provenance,
    data=run.data,
    tokenizer_path=_tokenizer(run),
    base=base,
  )


def read_run(
  folder: pathlib.Path, shapes: PyTree, step: int | str | None = None
) -> PyTree:
  """Returns the newest saved parameters of a run, or those of a milestone.

  Raises:
    UserError: They are missing or damaged, or do not have these shapes.
  """
  try:
    fixed = None
    if paths := frozen_paths(folder, shapes):
      fixed = parameters.load(RunDir(folder).frozen, only(shapes, paths))
      shapes = only(shapes, set(algorithm.leaf_names(shapes)) - paths)
    if step == BEST:
      return frozen.join(best_model.read(folder, shapes), fixed)
    if step is not None:
      label = parse_step(str(step)) or int(step)
      return frozen.join(milestones.read(folder, label, shapes), fixed)
    return frozen.join(newest.read(folder, shapes), fixed)
  except FileNotFoundError as e:
    problem = Problem(
      str(folder),
      'no exported model, and no checkpoint of the syncer',
      'the folder of a run that has saved its parameters',
      'a run exports when it ends, also by Ctrl-C',
    )
    raise UserError([problem]) from e
  except (OSError, ValueError) as e:
    problem = Problem(
      str(RunDir(folder).model if step is None else RunDir(folder).milestones),
      str(e)[:300],
      "intact parameters with the task's names and shapes",
      'if the run trained a task of your own, pass that task to diloco_jax.load'
      ' or diloco_jax.run',
    )
    raise UserError([problem]) from e


def _say(text: str) -> None:
  logs.remark('init_from', text)


def _tokenizer(run: RunConfig) -> str:
  return getattr(run.data, 'tokenizer', '')


def _open(run: RunConfig, task: Task, shapes: PyTree) -> 'weights.Checkpoint':
  if not hub.is_hub(run.init_from) and not pathlib.Path(run.init_from).exists():
    expected = 'the checkpoint that this run starts from'
    fix = 'on an island, name your copy with --config.init_from'
    problem = Problem(
      f'init_from={run.init_from}', 'no such folder', expected, fix
    )
    raise UserError([problem])
  if built_in.is_text(task):
    _check_options(run, task)
  wanted = {k: tuple(x.shape) for k, x in named.leaves_by_name(shapes).items()}
  from diloco_jax.models.pretrained import weights

  return weights.Checkpoint(run.init_from, wanted, _say)


def _check_options(run: RunConfig, task: 'TextTask') -> None:
  """A task made by hand may have the right shapes and compute another function."""
  from diloco_jax.models.pretrained import architecture

  mine, theirs = (
    architecture.explicit(dataclasses.asdict(x))
    for x in (task.model, run.model)
  )
  ignored = (
    'mlp_ratio',
    *pretrained_config.NOT_INHERITED,
    *pretrained_config.TRAINING_ONLY,
  )
  problems = [
    Problem(
      f"the task's model.{name}",
      str(mine[name]),
      f'{theirs[name]}, as in {run.init_from}',
      'make the task from config.resolve(config).model',
    )
    for name in mine
    if mine[name] != theirs[name] and name not in ignored
  ]
  if problems:
    raise UserError(problems)
