"""Keeps the initial parameters that the `params` argument gives a run.

They are stored in `DIR/initial`, because a syncer that restarts before its
first checkpoint starts from them again.
"""

import pathlib

import jax
import numpy as np

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.training import validation


def fitted(run: RunConfig, params: PyTree, shapes: PyTree) -> PyTree:
  """Returns `params` in float32 on the host, in the structure of `shapes`.

  Raises:
    UserError: They do not fit the task, or `init_from` is set too.
  """
  if run.init_from:
    got = f'initial parameters, and also init_from={run.init_from}'
    raise UserError([Problem('params', got, 'one of the two', '')])
  validation.check_params(params, 'params')
  ours, theirs = named.leaves_by_name(params), named.leaves_by_name(shapes)

  def shape(leaves: PyTree, name: str) -> str:
    return f'shape {leaves[name].shape}' if name in leaves else 'nothing'

  problems = [
    Problem(
      f'params, {x}', shape(ours, x), f'{shape(theirs, x)}, as in task.init', ''
    )
    for x in sorted(ours.keys() | theirs.keys())
    if shape(ours, x) != shape(theirs, x)
  ]
  if problems:
    raise UserError(problems)
  leaves = [np.asarray(ours[x], np.float32) for x in theirs]
  return jax.tree.unflatten(jax.tree.structure(shapes), leaves)


def store(workdir: pathlib.Path, params: PyTree) -> None:
  """Writes the result of `fitted` for a new run."""
  parameters.save(RunDir(workdir).initial, params)


def check_same(workdir: pathlib.Path, params: PyTree) -> None:
  """Raises UserError unless the run that resumes has started from `params`."""
  same = RunDir(workdir).initial.exists() and jax.tree.all(
    jax.tree.map(np.array_equal, read(workdir, params), params)
  )
  if not same:
    problem = Problem(
      'params',
      f'other parameters than the run in {workdir} has started from',
      'the same ones',
      'omit params to resume that run, or name another directory',
    )
    raise UserError([problem])


def read(workdir: pathlib.Path, shapes: PyTree) -> PyTree:
  """Returns the stored parameters on the host.

  Raises:
    UserError: They are damaged, or do not have these shapes.
  """
  folder = RunDir(workdir).initial
  like = tensor_list.in_float32(shapes)
  expected = "intact initial parameters with the task's names and shapes"
  with parameters.reporting_damage(folder, expected):
    return jax.device_get(parameters.load(folder, like))
