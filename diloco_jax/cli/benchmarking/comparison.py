"""Compares the loss and gradients of a fused kernel with plain attention's."""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.cli.benchmarking import results
from diloco_jax.cli.benchmarking import workload
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.models.options import XLA
from diloco_jax.planner import fitting
from diloco_jax.pytrees import PyTree
from diloco_jax.training import frozen as frozen_lib
from diloco_jax.training import sharding


class Errors(NamedTuple):
  """Relative errors, or the bounds on them."""

  loss: float
  gradient: float


# Accelerators round the factors of a float32 product to bfloat16 or TF32 too.
FLOAT32_ON_CPU = Errors(loss=1e-5, gradient=1e-3)
ROUNDED = Errors(loss=2e-3, gradient=5e-2)
# A gradient that is nearly zero, such as that of the keys' bias, is all rounding
# noise. Its error is relative to this fraction of the whole gradient's norm.
NORM_FLOOR = 1e-3
DEPTH = 2
SEQUENCE_UNIT = 128  # Every fused kernel takes the multiples of this.


def plain(run: RunConfig) -> workload.Workload:
  """Returns the workload with plain attention.

  Raises:
    UserError: The user's task ignores `model.attention`.
  """
  work = workload.make(fitting.replace(run, {'model.attention': XLA}))
  if work.attention is not None and work.attention.kernel != XLA:
    got = f'{work.attention.kernel} attention with model.attention={XLA}'
    fix = 'build the model from config.model'
    raise UserError([Problem(f'task={run.task}', got, 'plain attention', fix)])
  return work


def compare(work: workload.Workload) -> results.Comparison:
  """Compares at the longest sequence that fits, up to the configured one.

  Each shard of the batch has one row. The built-in model is cut to `DEPTH`
  layers without experts, whose routing would turn rounding into large changes.
  """
  assert work.attention is not None
  run, axes = work.run, work.trainer.mesh.shape
  settings: dict[str, object] = {
    'islands': 1,  # The preset data_parallel multiplies the batch by it.
    'inner.accumulate': 1,
    'data.batch': math.prod(axes[x] for x in sharding.BATCH_AXES),
    'model.attention': work.attention.kernel,
  }
  if not extensions.is_path(run.task):
    settings |= {'model.depth': min(run.model.depth, DEPTH), 'model.experts': 0}
  sequence: int = getattr(run.data, 'sequence', 0)
  while True:
    small = fitting.replace(run, settings | {'data.sequence': sequence})
    try:
      with workload.memory_errors():
        return _compare(workload.make(small), plain(small), sequence)
    except MemoryError as e:
      sequence = sequence // 2 // SEQUENCE_UNIT * SEQUENCE_UNIT
      if not sequence:
        return results.Comparison(status=results.OUT_OF_MEMORY, detail=str(e))


def _compare(
  fused: workload.Workload, reference: workload.Workload, sequence: int
) -> results.Comparison:
  run, trainer = fused.run, fused.trainer
  params, _, state = trainer.carry
  batch, key = trainer.place(fused.batch), jax.random.key(run.seed)
  # Compiling both first finds a lack of memory before anything is allocated.
  programs = []
  for work in (reference, fused):
    program = jax.jit(jax.value_and_grad(work.trainer.model.loss, has_aux=True))
    lowered = program.lower(params, state, batch, key, trainer.frozen_shapes)
    programs.append(lowered.compile())
    workload.check_host_memory(programs[-1])
  params = trainer.init()
  _, frozen = frozen_lib.split(fused.task, trainer.whole(params))
  ((wanted, _), wanted_grads), ((loss, _), grads) = (
    x(params, trainer.extra['state'], batch, key, frozen) for x in programs
  )
  errors = map(float, jax.tree.leaves(gradient_errors(grads, wanted_grads)))
  worst, name = max(
    (math.inf if math.isnan(error) else error, name)
    for error, name in zip(errors, algorithm.leaf_names(grads), strict=True)
  )
  loss_error = abs(float(loss) - float(wanted)) / max(abs(float(wanted)), 1e-6)
  is_exact = jax.default_backend() == 'cpu' and not run.inner.bf16
  tolerance = FLOAT32_ON_CPU if is_exact else ROUNDED
  return results.Comparison(
    status=results.OK,
    batch=run.data.batch,
    sequence=sequence,
    depth=run.model.depth,
    loss_error=loss_error if math.isfinite(loss_error) else None,
    loss_tolerance=tolerance.loss,
    gradient_error=worst if math.isfinite(worst) else None,
    gradient_tolerance=tolerance.gradient,
    worst_tensor=name,
    agrees=loss_error <= tolerance.loss and worst <= tolerance.gradient,
  )


@jax.jit
def gradient_errors(grads: PyTree, wanted: PyTree) -> PyTree:
  """Returns the relative L2 error of each tensor."""
  floor = NORM_FLOOR * optax.tree.norm(wanted)
  return jax.tree.map(
    lambda x, y: (
      optax.tree.norm(x - y) / jnp.maximum(optax.tree.norm(y), floor)
    ),
    grads,
    wanted,
  )
