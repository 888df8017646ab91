"""A trainer with a synthetic batch, and the memory that it may use."""

from collections.abc import Iterator
import contextlib
from typing import NamedTuple

import jax
import numpy as np

from diloco_jax.config.schema import RunConfig
from diloco_jax.models.attention import Choice
from diloco_jax.planner import footprint
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import kernels
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.image_classification import ImageClassificationTask
from diloco_jax.training import tpu_compiler
from diloco_jax.training.trainer import Trainer

END_TOKEN = 0
DOCUMENTS_PER_ROW = 4  # On average.


class Workload(NamedTuple):
  """What an island would train, without its data."""

  run: RunConfig
  task: Task
  trainer: Trainer
  batch: PyTree
  attention: Choice | None


def make(run: RunConfig) -> Workload:
  """Returns the workload on all devices; nothing is allocated on them.

  Raises:
    UserError: The task, mesh, batch or kernel cannot be used.
  """
  task = assembly.make_task(run)
  assembly.check_batch(run, task)
  trainer = assembly.make_trainer(run, task)
  choice = kernels.attention(run, task, trainer.mesh)
  return Workload(run, task, trainer, _batch(task, run.seed), choice)


def _batch(task: Task, seed: int) -> PyTree:
  """Returns random tokens or images, or the first batch of a user's own data."""
  rng = np.random.default_rng(seed)
  if text := Reader(task).text:
    batch = preparation.blank_batch(task)
    shape = batch['tokens'].shape
    tokens = rng.integers(text.model.vocab, size=shape, dtype=np.int32)
    tokens[rng.random(shape) < DOCUMENTS_PER_ROW / shape[1]] = END_TOKEN
    return batch | {'tokens': tokens}
  if type(task) is ImageClassificationTask:
    rows, size = task.data.batch, task.data.size
    return {
      'image': rng.standard_normal((rows, size, size, 3), np.float32),
      'label': rng.integers(task.model.classes, size=rows, dtype=np.int32),
      'mask': np.ones(rows, bool),
    }
  return assembly.first_batch(task)


@contextlib.contextmanager
def memory_errors() -> Iterator[None]:
  """Raises MemoryError in place of XLA's errors about memory."""
  try:
    yield
  except (jax.errors.JaxRuntimeError, ValueError) as e:
    if 'RESOURCE_EXHAUSTED' not in str(e):
      raise
    raise MemoryError(str(e).splitlines()[0]) from e


def check_host_memory(compiled: jax.stages.Compiled) -> None:
  """Raises MemoryError on a CPU, before the system would swap or kill."""
  if jax.default_backend() != 'cpu':
    return
  needed = tpu_compiler.describe(compiled).bytes * jax.local_device_count()
  available = footprint.available_bytes()
  if needed > available:
    raise MemoryError(
      f'it needs {needed / 2**30:.1f} GiB, and this machine has '
      f'{available / 2**30:.1f} GiB available'
    )
