"""Makes and checks the task of `config.task = 'module:factory'`."""

import dataclasses
from typing import cast

import jax
import numpy as np

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.base import Task

_METHODS = ('init', 'loss', 'batches')


def make(run: RunConfig) -> Task:
  """Calls the factory with one island's settings.

  Raises:
    UserError: The factory cannot be loaded, fails, or returns no task.
  """
  factory = extensions.load('task', run.task)
  # With data parallelism, one island takes the batches of all.
  data = dataclasses.replace(run.data, batch=run.island_batch)
  config = dataclasses.replace(run, data=data, islands=run.island_count)
  with extensions.blamed('task', run.task):
    task = factory(config)
  missing = [x for x in _METHODS if not callable(getattr(task, x, None))]
  if missing or isinstance(task, type):
    got = f'a result of type {type(task).__name__}'
    expected = f'an object with the methods {", ".join(_METHODS)}'
    fix = f'it lacks {", ".join(missing)}' if missing else 'return an instance'
    raise UserError([Problem(f'task={run.task}', got, expected, fix)])
  return cast(Task, task)


def check_batch(run: RunConfig, batch: PyTree) -> None:
  """Raises UserError if a training batch does not have the island's size."""
  sizes = {np.shape(x)[0] for x in jax.tree.leaves(batch) if np.ndim(x)}
  if sizes and run.island_batch not in sizes:
    problem = Problem(
      f'task={run.task}',
      f'a training batch of {min(sizes)} examples',
      f'{run.island_batch}, the config.data.batch that the factory was given',
      'read the batch size from config.data.batch',
    )
    raise UserError([problem])
