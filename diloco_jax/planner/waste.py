"""Finds the least recomputation and the fewest microbatches that fit a chip."""

from collections.abc import Callable, Iterator, Sequence
import functools
import itertools
from typing import NamedTuple

import jax

from diloco_jax.config.schema import RunConfig
from diloco_jax.host import extensions
from diloco_jax.models.options import ModelOptions
from diloco_jax.models.options import ResNetOptions
from diloco_jax.planner import estimate
from diloco_jax.planner import fitting
from diloco_jax.planner import gpu_compiler
from diloco_jax.runs import assembly
from diloco_jax.runs.memory import device_memory
from diloco_jax.tasks.base import Task
from diloco_jax.training import tpu_compiler

Settings = dict[str, bool | int | str]  # By dotted path.
# The bytes of one chip at its worst moment, or None if the step cannot run.
Need = Callable[[RunConfig], int | None]

MARGIN = 0.1  # Of a chip's limit, for workspaces and fragmentation.
COMPILATIONS_MAX = 2
_POLICIES = ('matmuls', 'attention', 'input')  # By increasing recomputation.


class Leaner(NamedTuple):
  """Settings with which a step does less work and still fits."""

  settings: Settings
  chip_bytes: int
  compiled: bool  # Otherwise `chip_bytes` is an estimate from shapes.

  @property
  def flags(self) -> list[str]:
    return [f'--config.{path}={x}' for path, x in self.settings.items()]

  def fields(self) -> dict[str, object]:
    """Returns the object for the JSON output."""
    return {
      'flags': self.flags,
      'chip_bytes': self.chip_bytes,
      'compiled': self.compiled,
    }

  def lines(self) -> Iterator[str]:
    source = 'as compiled' if self.compiled else 'by an estimate from shapes'
    yield (
      'a step does less work with these flags, and then needs'
      f' {self.chip_bytes / 2**30:.3f} GiB on each chip, {source}:'
    )
    yield f'  {" ".join(self.flags)}'


def _recomputations(run: RunConfig) -> Iterator[Settings]:
  """Yields the changes that recompute less, the best first, and then none."""
  model = run.model
  is_built_in = not extensions.is_path(run.task)
  if is_built_in and isinstance(model, ModelOptions) and model.remat:
    without: Settings = {'model.remat': False}
    # A scan writes every intermediate value to memory, where unrolled layers
    # fuse most of them. That costs more time than recomputing them.
    if model.scan:
      without['model.scan'] = False
    if model.remat_policy != 'input':  # It would be reported as unused.
      without['model.remat_policy'] = 'input'
    yield without
    for policy in _POLICIES[: _POLICIES.index(model.remat_policy)]:
      yield {'model.remat_policy': policy}
  yield {}


def _candidates(run: RunConfig, budget: int, need: Need) -> Iterator[Leaner]:
  """Yields the changes that are estimated to fit, the least wasteful first."""
  parts = run.inner.accumulate
  fewer = [n for n in range(1, parts) if parts % n == 0]
  for change in _recomputations(run):
    options = [change | {'inner.accumulate': n} for n in fewer]
    fitted = []
    # Larger microbatches need more, so the first that does not fit is the last.
    for settings in filter(None, [change, *reversed(options)]):
      size = need(fitting.replace(run, settings))
      if size is None or size > budget:
        break
      fitted.append(Leaner(settings, size, compiled=False))
    yield from reversed(fitted)


def search(
  run: RunConfig, limit: int, estimated: Need, compiled: Need | None = None
) -> Leaner | None:
  """Returns the least wasteful settings that fit, or None if there is no gain.

  Less recomputation goes before fewer microbatches, and neither is increased.

  Args:
    run: A configuration that fits its accelerators.
    limit: The bytes that JAX may use on a chip, or 0 if that is unknown.
    estimated: A cheap estimate, which selects the candidates.
    compiled: The compiler's figure, which confirms a candidate. It is called at
      most COMPILATIONS_MAX times.
  """
  if not limit or run.launch.unequal:  # Other islands may have less room.
    return None
  budget = int((1 - MARGIN) * limit)
  candidates = _candidates(run, budget, estimated)
  if compiled is None:
    return next(candidates, None)
  for candidate in itertools.islice(candidates, COMPILATIONS_MAX):
    size = compiled(fitting.replace(run, candidate.settings))
    if size is not None and size <= budget:
      return Leaner(candidate.settings, size, compiled=True)
  return None


class Steps:
  """The step of one island, under the settings that `search` tries."""

  def __init__(
    self,
    run: RunConfig,
    devices: Sequence[jax.Device]
    | int
    | jax.sharding.Mesh
    | jax.sharding.AbstractMesh,
  ) -> None:
    self._run = run
    self._devices = devices
    self._tasks: dict[ModelOptions | ResNetOptions, Task] = {}

  def _task(self, run: RunConfig) -> Task:
    if run.model not in self._tasks:
      self._tasks[run.model] = assembly.make_task(run)
    return self._tasks[run.model]

  @functools.cached_property
  def _batch(self) -> object:
    return estimate.batch_shapes(self._task(self._run))[0]

  def _island(self, run: RunConfig) -> estimate.Island:
    trainer = assembly.make_trainer(run, self._task(run), self._devices)
    return estimate.Island(trainer, self._batch, 0, None)

  def activations(self, run: RunConfig) -> int | None:
    """Estimates the bytes of a microbatch's activations on all chips together.

    It returns None if the task does not accept such a microbatch.
    """
    with gpu_compiler.as_if_on(run.mesh.topology):
      try:
        size = estimate.kept_bytes(run, self._island(run))
      except Exception:  # The user's loss may depend on the number of rows.
        if not extensions.is_path(run.task):
          raise
        return None
      if isinstance(run.model, ModelOptions) and run.model.remat:
        # The backward pass also holds the layer that it has recomputed.
        whole = fitting.replace(run, {'model.remat': False})
        layers = estimate.kept_bytes(whole, self._island(whole))
        size += layers // run.model.depth
    return size

  def compile(self, run: RunConfig) -> tpu_compiler.Compiled:
    with gpu_compiler.as_if_on(run.mesh.topology):
      step = self._island(run).trainer.train_step.trace(self._batch)
      return tpu_compiler.compile_step(step)


def of_plan(
  run: RunConfig, plan: estimate.Plan, step: tpu_compiler.Compiled | None
) -> Leaner | None:
  """Runs `search` for the results of `estimate.compiled_plan`."""
  if plan.on_cpu or plan.virtual:  # Its exchange needs the spare memory.
    return None
  name = run.mesh.topology
  devices = estimate.devices_of(name) if name else estimate.local_devices(run)
  steps = Steps(run, devices)
  gradients = 2 * plan.chip['parameters']  # Of a microbatch, and their sum.
  held = plan.sharing.islands * sum(plan.chip.values()) + gradients

  def estimated(other: RunConfig) -> int | None:
    size = steps.activations(other)
    return None if size is None else held + size // plan.chips

  def compiled(other: RunConfig) -> int | None:
    assert step is not None
    found = steps.compile(other)._replace(
      evaluation_bytes=step.evaluation_bytes
    )
    if found.too_large:
      return None
    return max(device_memory.moments(plan.chip, found, plan.sharing).values())

  return search(run, plan.chip_limit, estimated, compiled if step else None)
