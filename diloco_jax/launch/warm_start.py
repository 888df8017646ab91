"""Reads the initial parameters that `init_from` names."""

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree
from diloco_jax.run_config import RunConfig
from diloco_jax.tasks.base import Task


def load(run: RunConfig, task: Task, shapes: PyTree) -> PyTree:
  """Returns the parameters on the host, in the structure of `shapes`."""
  del task, shapes
  raise UserError([Problem('init_from', run.init_from, "''", '')])
