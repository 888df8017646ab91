"""Model FLOPs utilization (MFU), as defined for PaLM (arXiv 2204.02311).

MFU = model FLOPs of a step / (step time x devices x peak FLOP/s of a device).
"""

from collections.abc import Mapping
import functools
import re

import jax

from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import logs
from diloco_jax.training import flops
from diloco_jax.training import topologies
from diloco_jax.training.trainer import Trainer

# Counting traces the loss, which competes with the training loop for the
# interpreter. An island that rejoins gets these steps done first.
UNCOUNTED_STEPS = 10

# The dense bf16 peak in FLOP/s from the vendors' data sheets, by a pattern for
# the whole `device_kind`; the first match counts. NVIDIA's figures "with
# sparsity" are halved. A MIG instance has only a part of its GPU's peak.
_PEAKS = {
  r'.*\bMIG\b.*': None,
  r'TPU v4': topologies.CHIPS['v4'].flops_per_s,
  r'TPU (v5e|v5 lite)': topologies.CHIPS['v5e'].flops_per_s,
  r'TPU v5p?': topologies.CHIPS['v5p'].flops_per_s,
  r'TPU (v6e|v6 lite)': topologies.CHIPS['v6e'].flops_per_s,
  r'(NVIDIA )?A100\b.*': 312e12,
  r'(NVIDIA )?A10': topologies.GPUS['a10'].flops_per_s,
  r'(NVIDIA )?A40': topologies.GPUS['a40'].flops_per_s,
  r'NVIDIA L40': 181.05e12,
  **{
    x.device_kind: x.flops_per_s
    for k, x in topologies.GPUS.items()
    if k != 't4'
  },
  r'NVIDIA H[12]00 NVL': 835.5e12,
  r'NVIDIA (H100|G?H200)\b.*': 989.5e12,
  r'NVIDIA GB200': 2500e12,
}


def device_peak(device_kind: str, peak_tflops: float = 0.0) -> float | None:
  """Returns a device's peak FLOP/s: `peak_tflops` if set, or None if unknown."""
  if peak_tflops:
    return peak_tflops * 1e12
  found = (x for kind, x in _PEAKS.items() if re.fullmatch(kind, device_kind))
  return next(found, None)


def mesh_peak(trainer: Trainer, peak_tflops: float) -> float | None:
  """Returns the peak FLOP/s of all of a trainer's devices, if it is known."""
  peak = device_peak(trainer.mesh.devices.flat[0].device_kind, peak_tflops)
  return None if peak is None else peak * trainer.mesh.size


def model_flops(trainer: Trainer, batch: PyTree, accumulate: int) -> int:
  """Returns the FLOPs of the forward and backward passes of one step.

  Rematerialization, routing and the optimizer are left out; `flops.count` has the
  other conventions. This traces the loss, and neither compiles nor runs anything.

  Args:
    trainer: The trainer of any task.
    batch: A batch, or its shapes.
    accumulate: The number of microbatches.
  """
  microbatch = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(
      (x.shape[0] // accumulate, *x.shape[1:]), x.dtype
    ),
    batch,
  )
  params, _, state = trainer.carry
  key = jax.eval_shape(lambda: jax.random.key(0))
  traced = jax.make_jaxpr(jax.grad(trainer.model.loss, has_aux=True))(
    params, state, microbatch, key, trainer.frozen_shapes
  )
  return accumulate * flops.count(traced.jaxpr, rematerialized=False)


class Meter:
  """Derives `mfu` from an island's metrics rows, on the thread that logs them."""

  def __init__(self, trainer: Trainer, accumulate: int, peak: float) -> None:
    self._trainer = trainer
    self._accumulate = accumulate
    self._peak = peak
    self._steps = 0

  def __call__(self, row: Mapping[str, object]) -> dict[str, float]:
    steps, step_s = row.get('steps'), row.get('step_time_s')
    if not (isinstance(steps, int) and isinstance(step_s, float) and step_s):
      return {}
    self._steps += steps
    if self._steps <= UNCOUNTED_STEPS or not self._flops:
      return {}
    return {'mfu': float(f'{self._flops / step_s / self._peak:.4g}')}

  @functools.cached_property
  def _flops(self) -> int:
    trainer = self._trainer
    try:
      return model_flops(trainer, trainer.batch_shapes, self._accumulate)
    except Exception as e:  # A user's loss may raise anything; logging goes on.
      logs.tell(logs.WARNING, f'MFU is not logged: counting FLOPs raised {e!r}')
      return 0


def meter(
  trainer: Trainer, accumulate: int, peak_tflops: float
) -> Meter | None:
  """Returns a meter for a compiled trainer, or None if its chip is unknown."""
  peak = mesh_peak(trainer, peak_tflops)
  return None if peak is None else Meter(trainer, accumulate, peak)
