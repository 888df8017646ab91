"""Measures the speed and the memory of a training step."""

from collections.abc import Iterator
import contextlib
import dataclasses
import math
import pathlib
import re
import time

import jax
from jax.experimental import multihost_utils
import numpy as np

from diloco_jax.cli.benchmarking import results
from diloco_jax.cli.benchmarking import workload
from diloco_jax.training import tpu_compiler
from diloco_jax.training import utilization
from diloco_jax.training import validation

STEPS_MIN, STEPS_MAX = 2, 100


def measure(
  work: workload.Workload, seconds: float
) -> Iterator[results.Timing]:
  """Yields what is known after compiling, and then the result.

  Args:
    work: What is trained. Nothing else may have run in this process, because a
      device's peak memory cannot be reset.
    seconds: About how long the timed steps take together.
  """
  found = results.Timing()
  try:
    with workload.memory_errors():
      began = time.perf_counter()
      compiled = work.trainer.compile(work.batch)
      found = results.Timing(
        compile_s=time.perf_counter() - began,
        compiled_bytes=tpu_compiler.describe(compiled).bytes,
      )
      yield found
      workload.check_host_memory(compiled)
      steps, step_s, loss = _train(work, seconds)
  except MemoryError as e:
    status = results.OUT_OF_MEMORY
    yield dataclasses.replace(found, status=status, detail=str(e))
    return
  if not math.isfinite(loss):  # Such a step skips its update, and is too fast.
    yield dataclasses.replace(
      found, detail='the loss or gradient is not finite'
    )
    return
  mfu = None
  if peak := utilization.mesh_peak(work.trainer, work.run.mesh.peak_tflops):
    parts = work.run.inner.accumulate
    mfu = (
      utilization.model_flops(work.trainer, work.batch, parts) / step_s / peak
    )
  yield dataclasses.replace(
    found,
    status=results.OK,
    peak_bytes=peak_bytes(),
    steps=steps,
    step_time_s=step_s,
    tokens_per_s=validation.batch_tokens(work.task, work.batch) / step_s,
    mfu=mfu,
  )


def _train(work: workload.Workload, seconds: float) -> tuple[int, float, float]:
  """Returns the number of timed steps, their mean seconds and the last loss."""
  trainer = work.trainer
  params, batch = trainer.init(), trainer.place(work.batch)

  def run(steps: int) -> tuple[float, float]:
    nonlocal params
    began = time.perf_counter()
    for _ in range(steps):
      params, loss = trainer.step(params, batch)
    jax.block_until_ready(params)
    return (time.perf_counter() - began) / steps, float(loss)

  run(1)  # The first step loads the program.
  steps = int(np.clip(seconds / run(1)[0], STEPS_MIN, STEPS_MAX))
  if jax.process_count() > 1:  # All processes must take equally many steps.
    steps = int(multihost_utils.broadcast_one_to_all(np.int32(steps)))
  return steps, *run(steps)


def peak_bytes() -> int | None:
  """Returns the peak of the fullest local device, or on a CPU of the process."""
  if jax.default_backend() == 'cpu':
    # Unlike VmHWM, getrusage includes the peak of the parent process.
    with contextlib.suppress(OSError):
      status = pathlib.Path('/proc/self/status').read_text(encoding='utf-8')
      if match := re.search(r'VmHWM:\s*(\d+) kB', status):
        return int(match[1]) * 1024
    return None
  # A TPU counts a program's temporary buffers as reserved, and not as in use.
  peaks = [
    int(stats['peak_bytes_in_use'] + stats.get('peak_bytes_reserved', 0))
    for stats in (x.memory_stats() for x in jax.local_devices())
    if stats and 'peak_bytes_in_use' in stats
  ]
  return max(peaks, default=None)
