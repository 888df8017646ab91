"""The memory of one device at each moment of a run.

`plan` compares it with a data sheet, and an island with its devices' limits.
"""

from typing import NamedTuple

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import host_memory
from diloco_jax.host import xla
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.memory import exchange_memory
from diloco_jax.runs.memory import virtual_memory
from diloco_jax.storage import named
from diloco_jax.tasks.base import Task
from diloco_jax.training import sharding
from diloco_jax.training import tpu_compiler
from diloco_jax.training.tpu_compiler import Compiled
from diloco_jax.training.trainer import Trainer

Parts = dict[str, int]  # Bytes by purpose.

CHECKPOINT, ADOPTION = 'copy for a checkpoint', 'only during an adoption'
ANCHORS = 'anchors and their states'
_FULL = (
  0.9  # The share of a device that anchors may fill, because memory fragments.
)


class Sharing(NamedTuple):
  """What else uses the first device of an island, in the same process."""

  islands: int = 1
  evaluator: bool = False
  evaluates: bool = False  # The island itself, between two steps.


def sharing(run: RunConfig, devices: int, on_island: bool = False) -> Sharing:
  """Returns how a process with this many devices shares them."""
  if run.launch.runtime == 'virtual':
    return Sharing(
      -(-run.island_count // virtual_memory.groups(run, devices)[1])
    )
  if run.launch.runtime != 'threads':
    return Sharing(evaluates=on_island)
  return Sharing(
    -(-run.island_count // devices),
    not on_island,
    on_island,
  )


def parts(
  run: RunConfig, trainer: Trainer, partition: A.Partition, *, on_cpu: bool
) -> Parts:
  """Returns what one device holds besides the temporary memory of a step."""
  params, optimizer, state = map(sharding.device_bytes, trainer.carry)
  sizes = exchange_memory.of(run, partition, trainer.carry[0])
  rounds = virtual_memory.in_flight(run)
  found = {
    'parameters': params,
    'optimizer': optimizer,
    'model state': state,
    'exchange': rounds * sizes.message,
  }
  if frozen := sharding.device_bytes(trainer.frozen_shapes):
    found['frozen parameters'] = frozen
  # A checkpoint keeps the states that adoptions replace while it is written.
  copies = 2 if run.checkpoint.every_s else 1
  found[ANCHORS] = copies * sizes.states + rounds * sizes.capture
  if not on_cpu or trainer.mesh.size > 1:  # One CPU device shares the host's.
    found[ANCHORS] += sizes.anchors + rounds * sizes.broadcast
  if not on_cpu:
    found[ADOPTION] = sizes.adoption
  if run.checkpoint.every_s:
    found[CHECKPOINT] = (
      params + optimizer + state if on_cpu else _in_transit(trainer.carry)
    )
  return found


def _in_transit(state: PyTree) -> int:
  """Returns the slices of replicated arrays that are on their way to the host."""
  total = 0
  for x in jax.tree.leaves(state):
    part = x.update(sharding=named.without_replicas(x))
    total += sharding.device_bytes(part) if part.sharding != x.sharding else 0
  return total


def moments(chip: Parts, step: Compiled, shared: Sharing) -> Parts:
  """Returns the bytes in use at each moment; the largest must fit."""
  held = step.bytes - step.temporary_bytes
  held += chip['exchange'] + chip.get(ANCHORS, 0)
  # The programs of islands that share a device take turns.
  training = shared.islands * held + step.temporary_bytes
  found = {'step': training}
  if CHECKPOINT in chip:
    found['checkpoint'] = training + shared.islands * chip[CHECKPOINT]
  found['adoption'] = training + chip.get(ADOPTION, 0)
  if step.evaluation_bytes:
    found['evaluation'] = step.evaluation_bytes + shared.evaluator * training
    if shared.evaluates:  # It uses the island's frozen parameters.
      found['evaluation'] += shared.islands * held - chip.get(
        'frozen parameters', 0
      )
  return found


def offloads(run: RunConfig, peak: int, most: int) -> bool:
  """Returns whether the anchors leave a device, given its peak with them and its limit."""
  return run.mesh.offload or 0 < _FULL * most < peak


def without_anchors(chip: Parts) -> Parts:
  return {k: x for k, x in chip.items() if k != ANCHORS}


def evaluation(
  run: RunConfig, task: Task, trainer: Trainer, batch: PyTree
) -> Compiled:
  """Compiles the evaluation of one batch on the devices that will run it."""
  if run.launch.runtime == 'threads' and not assembly.evaluates_on_island(
    run, task
  ):
    trainer = assembly.trainer_on(run, task, trainer.mesh.devices.flat[0])
  if (text := Reader(task).text) is not None:
    length, shards = text.data.sequence, sharding.batch_parts(trainer.mesh)
    rows = held_out.text_rows(text.data.batch, length, text.model.vocab, shards)
    batch = {'mask': jax.ShapeDtypeStruct((rows, length), np.bool_)} | {
      name: x.update(shape=(rows, *x.shape[1:])) for name, x in batch.items()
    }
  return tpu_compiler.compile_step(trainer.evaluation.trace(batch))


def advice(run: RunConfig, trainer: Trainer, most: int) -> str:
  """Names the settings that could bring an island below `most` bytes."""
  held = sharding.device_bytes((trainer.carry, trainer.frozen_shapes))
  rows = (
    run.island_batch
    // run.inner.accumulate
    // sharding.batch_parts(trainer.mesh)
  )
  remat = getattr(run.model, 'remat', None)
  of_a_step = {
    'raise inner.accumulate': rows > 1,
    'lower data.batch': rows > 1,
    'set model.remat=True': remat is False,
    'set model.remat_policy=input': remat
    and getattr(run.model, 'remat_policy', '') != 'input',
    'set inner.bf16=True': not run.inner.bf16,
    'lower data.sequence': hasattr(run.data, 'sequence'),
  }
  has_replicas = trainer.mesh.shape['data'] > 1
  helps = (of_a_step if held < most else {}) | {
    'use fewer islands': (run.is_one_program or run.launch.runtime == 'virtual')
    and run.island_count > trainer.mesh.shape.get(sharding.ISLAND, 1),
    'set lora.rank': run.init_from and remat is not None and not run.lora.rank,
    'set lora.base_dtype=bfloat16': run.lora.base_dtype == 'float32',
    'raise mesh.fsdp'
    if has_replicas
    else 'shard the model over more devices': True,
  }
  return ', or '.join(k for k, x in helps.items() if x)


def limit(trainer: Trainer) -> int:
  """Returns the bytes that JAX may use on each local device, or 0 if unknown."""
  devices = trainer.mesh.local_devices
  if xla.platform(trainer.mesh) == 'cpu':
    return host_memory.total_bytes() // len(devices)
  return min(
    int((x.memory_stats() or {}).get('bytes_limit', 0)) for x in devices
  )


def check(
  run: RunConfig, task: Task, trainer: Trainer, compiled: jax.stages.Compiled
) -> bool:
  """Returns whether the anchors must be offloaded.

  Raises:
    UserError: An island would run out of memory on its devices even then.
  """
  most, step = limit(trainer), tpu_compiler.describe(compiled)
  found, must_offload = {'step': step.bytes}, False
  # The launcher only warns of the rest on a CPU, where the system can swap.
  if most and xla.platform(trainer.mesh) != 'cpu':
    shared = sharing(
      run, jax.local_device_count(), assembly.evaluates_on_island(run, task)
    )
    if shared.evaluator or shared.evaluates:
      evaluated = evaluation(run, task, trainer, trainer.batch_shapes)
      step = step._replace(evaluation_bytes=evaluated.bytes)
    run, partition, *_ = assembly.layout(run, trainer.param_shapes)
    chip = parts(run, trainer, partition, on_cpu=False)
    found = moments(chip, step, shared)
    if must_offload := offloads(run, max(found.values()), most):
      found = moments(without_anchors(chip), step, shared)
  mesh = ''
  if run.launch.runtime == 'virtual' and 0 < most < max(found.values()):
    planned = assembly.layout(run, trainer.param_shapes)
    devices = jax.local_device_count()
    mesh = virtual_memory.fitting_mesh(
      planned, trainer, devices, step.temporary_bytes, most
    )
  require(run, trainer, found, mesh)
  return must_offload


def require(
  run: RunConfig, trainer: Trainer, found: Parts, mesh: str = ''
) -> None:
  """Raises UserError unless each moment fits on a device. `mesh` would fit."""
  most = limit(trainer)
  worst = max(found, key=found.__getitem__)
  if 0 < most < found[worst]:
    remedy = f'set {mesh}' if mesh else advice(run, trainer, most)
    fix = f'{remedy}; `diloco-jax plan` lists what takes the memory'
    if xla.platform(trainer.mesh) == 'gpu':
      fix += ', and XLA_CLIENT_MEM_FRACTION sets the share that JAX may use'
    problem = Problem(
      f'the memory of each {trainer.mesh.devices.flat[0].device_kind} device',
      f'a run that needs {found[worst] / 2**30:,.1f} GiB during one {worst}',
      f'at most {most / 2**30:,.1f} GiB',
      fix,
    )
    raise UserError([problem])
