"""Finds and checks the attention kernel with which an island will train."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

import jax
from jax.experimental import multihost_utils
import jax.numpy as jnp
from jax.sharding import AbstractMesh
from jax.sharding import Mesh
from jax.typing import DTypeLike
import numpy as np

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.models.options import AUTO
from diloco_jax.models.options import XLA
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs

if TYPE_CHECKING:
  from diloco_jax.models.attention import Choice


class Step(Protocol):
  """The training step of one island, or of all of them."""

  @property
  def mesh(self) -> Mesh | AbstractMesh: ...

  def expect(self, batch: PyTree) -> None: ...

  def compile(self, batch: PyTree) -> jax.stages.Compiled: ...


def attention(
  run: RunConfig, task: Task, mesh: Mesh | AbstractMesh
) -> 'Choice | None':
  """Returns the choice, or None for a task without the built-in transformer.

  Raises:
    UserError: The kernel that `model.attention` names cannot run.
  """
  choose = getattr(task, 'attention_kernel', None)
  if choose is None:
    return None
  choice: Choice = choose(mesh.abstract_mesh, _dtype(run))
  return choice


def compile_step[S: Step](
  run: RunConfig,
  task: Task,
  make: Callable[[], S],
  batch: PyTree,
  before_compiling: Callable[[S], None] = lambda _: None,
) -> tuple[S, jax.stages.Compiled]:
  """Compiles an island's step with a kernel that works on its devices.

  With `model.attention=auto`, a fused kernel that fails to compile or disagrees
  with plain attention is rejected for the rest of this process.

  Raises:
    UserError: The step cannot be compiled with a kernel that the user named.
  """
  while True:
    trainer = make()  # A new one has not traced the previous kernel.
    trainer.expect(batch)
    choice = attention(run, task, trainer.mesh)
    if choice is None or choice.kernel == XLA:
      before_compiling(trainer)
      return trainer, trainer.compile(batch)
    is_named = getattr(run.model, 'attention', AUTO) != AUTO
    failure = '' if is_named else _anywhere(_check(run, task, trainer, choice))
    if not failure:
      before_compiling(trainer)
      try:
        compiled = trainer.compile(batch)
      except UserError:
        raise
      except Exception as error:  # Each layer of a compiler has its own types.
        if 'HBM' in str(error).upper():  # Plain attention would need more.
          raise
        failure = _failed(error)
      if not (failure := _anywhere(failure)):
        return trainer, compiled
    from diloco_jax.models.attention import rejected

    if is_named or choice.kernel in rejected:
      got = f'{choice.kernel}, which {failure}'
      raise UserError([Problem('model.attention', got, '', 'try auto or xla')])
    rejected[choice.kernel] = failure
    logs.tell(
      logs.WARNING,
      f'the attention kernel {choice.kernel} {failure}; falling back on '
      f'{XLA}, which may be slower and need more memory',
    )


def _check(run: RunConfig, task: Task, trainer: Step, choice: 'Choice') -> str:
  """Returns how the kernel fails on a small input, or '' if it does not."""
  measure = getattr(task, 'attention_error', None)
  if measure is None:
    return ''
  try:
    with jax.default_device(trainer.mesh.local_devices[0]):
      error = measure(choice.kernel, _dtype(run))
  except Exception as e:
    return _failed(e)
  from diloco_jax.models import kernel_check

  if error <= kernel_check.TOLERANCE:
    return ''
  return f'disagrees with plain attention by a relative error of {error:.2g}'


def _failed(error: Exception) -> str:
  first = f'{type(error).__name__}: {error}'.splitlines()[0]
  return f'failed to compile or run ({first[:200]})'


def _anywhere(failure: str) -> str:
  """Returns a failure if any process has one, since all need the same program."""
  if jax.process_count() == 1:
    return failure
  failures = multihost_utils.process_allgather(np.int32(bool(failure)))
  return failure or ('failed on another host' if failures.any() else '')


def _dtype(run: RunConfig) -> DTypeLike:
  return jnp.dtype('bfloat16' if run.inner.bf16 else 'float32')
