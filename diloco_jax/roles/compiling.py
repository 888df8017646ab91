"""Compiles an island's step, and checks that it will run, on any runtime."""

from collections.abc import Callable

import jax

from diloco_jax.config.schema import RunConfig
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.assembly import departures
from diloco_jax.runs.assembly import kernels
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.memory import device_memory
from diloco_jax.tasks.base import Task
from diloco_jax.training import platforms
from diloco_jax.training.trainer import Trainer


def checked_trainer(
  run: RunConfig,
  task: Task,
  make: Callable[[], Trainer],
  before_compiling: Callable[[Trainer], None] = lambda _: None,
) -> Trainer:
  """Returns a compiled trainer whose kernel works and whose run will fit."""
  platforms.check_backend()
  data = IslandData(run, task)
  batch = data.first_batch() if data.is_divided else data.reader.first_batch()

  # Without compilation, the loss may need concrete values.
  if jax.config.values['jax_disable_jit']:
    trainer = make()
    trainer.expect(batch)
    return trainer
  trainer, compiled = kernels.compile_step(
    run, task, make, batch, before_compiling
  )
  trainer.offloads = device_memory.check(run, task, trainer, compiled)
  departures.tell_of_copies(run, trainer)
  return trainer


def devices_text(trainer: Trainer) -> str:
  devices: list[jax.Device] = list(trainer.mesh.devices.flat)
  first, plural = devices[0], 's' if len(devices) > 1 else ''
  kind = (
    '' if first.device_kind == first.platform else f' ({first.device_kind})'
  )
  return f'{len(devices)} {first.platform.upper()} device{plural}{kind}'


def state_shapes(trainer: Trainer) -> tuple[PyTree, PyTree]:
  """Returns the parameters and the inner state as shapes with shardings."""
  params, optimizer, state = trainer.carry
  return params, trainer.state._replace(
    optimizer=optimizer, model=state
  ).as_extra()
