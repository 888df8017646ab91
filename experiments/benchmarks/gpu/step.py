"""Times the package's inner step, without data, exchange or logs."""

from concurrent import futures
import functools
import multiprocessing
import sys
import time

import jax
import numpy as np

from diloco_jax import config as config_lib
from diloco_jax.config.schema import RunConfig
from diloco_jax.runs import assembly
from diloco_jax.training import starting
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import models

VARIANTS: dict[str, dict[str, object]] = {
  'adamw': {},
  'fp8': {'inner.fp8': True},
  'muon': {'inner.optimizer': 'muon'},
  'documents': {
    'data.mask_documents': True,
    'data.end_token': models.END_TOKEN,
  },
}


@functools.partial(jax.jit, donate_argnums=0)
def _drawn(zeros: jax.Array) -> jax.Array:
  """Returns values of the usual size. It compiles much faster than a model's `init`."""
  noise = jax.random.normal(jax.random.key(0), zeros.shape, zeros.dtype)
  return zeros + 0.02 * noise + (zeros.ndim == 1)


class BareStep:
  """The compiled step of one island of a run. Only `start` keeps device memory."""

  def __init__(self, model: models.Model, run: RunConfig) -> None:
    self.trainer = assembly.make_trainer(run, assembly.make_task(run))
    self._batch = {'tokens': model.batch(run.island_batch)}
    self.tokens = run.island_batch * model.length
    began = time.perf_counter()
    self.compiled = self.trainer.compile(self._batch)
    self.compile_s = time.perf_counter() - began
    initial = functools.partial(starting.placeholders, self.trainer.train_step)
    self._initial = jax.jit(initial).lower().compile()

  def start(self) -> None:
    zeros, extra = self._initial()
    self._params = jax.tree.map(_drawn, zeros)
    self.trainer.state = self.trainer.state._replace(
      optimizer=extra['optimizer'], model=extra['state']
    )
    self._placed = self.trainer.place(self._batch)

  def __call__(self) -> None:
    self._params, self.loss = self.trainer.step(self._params, self._placed)

  def wait(self) -> None:
    jax.block_until_ready(self._params)

  def tokens_per_s(self) -> float:
    self.start()
    seconds = job.step_seconds(self, self.wait)
    if not np.isfinite(self.loss):
      raise FloatingPointError('the step was skipped, so its time is wrong')
    return self.tokens / seconds


def _measure(name: str, settings: dict[str, object]) -> float:
  model = models.MODELS[name]
  run = config_lib.resolve(model.config(settings))
  return BareStep(model, run).tokens_per_s()


def measure_apart(name: str, settings: dict[str, object]) -> float:
  """Returns the bare step's tokens per second, from a process that frees the GPU."""
  context = multiprocessing.get_context('spawn')
  with futures.ProcessPoolExecutor(1, context) as pool:
    return pool.submit(_measure, name, settings).result()


def print_kernels(step: BareStep) -> None:
  with jax.profiler.trace(job.folder()):
    step()
    step.wait()
  (path,) = job.folder().rglob('*.xplane.pb')
  planes = jax.profiler.ProfileData.from_file(str(path)).planes
  job.print_kernels(
    (event.name, event.duration_ns / 1e6)
    for plane in planes
    if plane.name.startswith('/device:GPU')
    for line in plane.lines
    if line.name.startswith('Stream')
    for event in line.events
  )


def main(name: str, variant: str) -> None:
  model = models.MODELS[name]
  step = BareStep(model, config_lib.resolve(model.config(VARIANTS[variant])))
  job.take_turn()
  tokens_per_s = step.tokens_per_s()
  print_kernels(step)
  stats = jax.devices()[0].memory_stats() or {}
  job.finish(
    **job.speed(model, tokens_per_s),
    compile_s=step.compile_s,
    peak_gib=stats.get('peak_bytes_in_use', 0) / 2**30,
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
