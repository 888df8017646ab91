"""Estimates the memory, operations and traffic of a run from shapes alone."""

import dataclasses
import math
from typing import Any, NamedTuple

import jax

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import isotropic
from diloco_jax.algorithm import outer
from diloco_jax.config import tasks
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.island.inner_state import InnerState
from diloco_jax.models import attention as attention_lib
from diloco_jax.models import cross_entropy
from diloco_jax.models.attention import Choice
from diloco_jax.models.options import ModelOptions
from diloco_jax.planner import fitting
from diloco_jax.planner import gpu_compiler
from diloco_jax.planner import log_sizes
from diloco_jax.planner import virtual_time
from diloco_jax.protocol import payload_sizes
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import kernels
from diloco_jax.runs.assembly import unused_settings
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.memory import device_memory
from diloco_jax.runs.memory import virtual_memory
from diloco_jax.runs.method import methods
from diloco_jax.runs.method import outer_rows
from diloco_jax.tasks.base import Task
from diloco_jax.training import platforms
from diloco_jax.training import topologies
from diloco_jax.training import tpu_compiler
from diloco_jax.training import utilization
from diloco_jax.training import validation
from diloco_jax.training.flops import count as flops
from diloco_jax.training.sharding import whole_bytes
from diloco_jax.training.tpu_compiler import Compiled
from diloco_jax.training.trainer import Trainer

Parts = dict[str, int]  # bytes by what they are for

# Of a chip's peak, as well-tuned training of large models reaches; the step
# time of a plan is an estimate by this factor.
_PINNED = 'offloaded anchors and states'
UTILISATION = 0.4
# The step times of experiments/benchmarks/gpu follow this share and this overhead.
MEASURED_GPU, _MEASURED_UTILISATION, _MEASURED_OVERHEAD_S = 'h200', 0.52, 0.0025
# Links and the syncer are sized for a step that is this many times as fast.
SPEEDUP = 1.5
# Inner steps that a request waits for the next step boundary, on average.
BOUNDARY_STEPS = 0.5
# Of a fragment: the sum, its stacked layers, and the new parameters, outer state
# and broadcast.
MERGE_COPIES = 5
ISOTROPIC_COPIES = 8  # Of a fragment, if all its matrices are merged at once.
_TIMED_PARAMETERS_MIN = 20_000_000  # A smaller model's syncer needs few cores.
LINKS_BITS_PER_S = (1e8, 1e9, 1e10, 1e11)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
  """A run in figures; bytes, seconds, and counts."""

  parameters: int
  islands: int
  steps: int  # global steps of the run
  step_tokens: int  # on one island
  topology: str  # of one island; '': this machine
  chips: int
  chip: Parts  # held by each chip, besides what a step needs while it runs
  activations: int  # bytes a chip, about: what the backward pass needs
  host: Parts  # held by an island's host
  syncer: Parts
  fragments: tuple[int, ...]  # parameters in each
  period: int  # H
  overlap: int  # τ
  upload: int  # bytes of all fragments, from an island
  download: int  # likewise, to it
  round_bytes: int  # of the largest fragment, there and back
  step_flops: int  # on all chips of an island
  step_s: float | None  # estimated; None: of unknown chips
  evaluator: Parts = dataclasses.field(default_factory=dict)
  speed_source: str = ''  # What `step_s` rests on, as a phrase.
  tensors: int = 0  # in the parameters
  shards: int = 1  # processes that share `syncer`
  local_chips: int = 1  # of one process of an island
  on_cpu: bool = False  # The chips' memory is the host's.
  island_checkpoint: int = 0  # bytes of one; 0 if none are written
  checkpoints: int = 0  # on disk at once, including the one being written
  milestones: int = 0  # models that are kept permanently
  attention: str | None = None  # The kernel, if the task chooses one.
  attention_reason: str | None = None
  chip_limit: int = 0  # Bytes that JAX may use on a chip; 0 if unknown.
  sharing: device_memory.Sharing = device_memory.Sharing()  # noqa: RUF009
  anchors: int = (
    0  # With their states, on each chip or in its pinned host memory.
  )
  merge_flops: int = 0  # Of the merge rule's matrix products, in one period.
  merge_serial_flops: int = 0  # The part that more cores cannot shorten.
  sparse_broadcast: bool = False
  advice: str = ''  # If it does not fit.
  whole_download: int = 0  # The bytes of the model for an island that has none.
  peer_state: int = 0  # The bytes of a peer's state on the wire.
  peer_state_s: float = 0.0  # How long an island may at least wait for it.
  makes_start: bool = False  # Islands make the initial parameters themselves.
  merges_in_pieces: bool = False  # Otherwise a merge decodes all its inputs.
  merges_packed: bool = False  # It does not even decode them one by one.
  has_tls: bool = False  # The syncer encrypts its traffic.
  logs: int = 0  # The bytes of all logs at the end of the run.
  virtual: virtual_memory.Machine | None = None  # If it runs in virtual time.
  work: virtual_time.Work | None = None  # Likewise, if its length is known.
  first_checkpoint_s: float | None = None  # Likewise, in wall time.

  @property
  def stride(self) -> int:
    """n, inner steps between two rounds."""
    return self.period // len(self.fragments)

  @property
  def link_bits_per_s(self) -> float:
    """The payload rate that an island needs while nothing fails.

    The mean of either direction, and enough that the largest fragment is there
    and back within the overlap.
    """
    assert self.step_s is not None
    mean = max(self.upload, self.download) / (self.period * self.step_s)
    spare = max(1, self.overlap) * self.stride - BOUNDARY_STEPS
    return 8 * max(mean, self.round_bytes / (spare * self.step_s))

  def faster(self) -> 'Plan':
    """Returns the plan with the step for which links and cores are sized."""
    step_s = self.step_s / SPEEDUP if self.step_s else None
    return dataclasses.replace(self, step_s=step_s)

  def overlap_for(self, bits_per_s: float) -> int | None:
    """The τ that a link asks for; None: it cannot carry the mean traffic."""
    assert self.step_s is not None
    mean = max(self.upload, self.download) / (self.period * self.step_s)
    if 8 * mean > bits_per_s:
      return None
    steps = BOUNDARY_STEPS + 8 * self.round_bytes / bits_per_s / self.step_s
    return math.ceil(steps / self.stride)


class Island(NamedTuple):
  """The inner training that is planned."""

  trainer: Trainer
  batch: Any  # shapes
  tokens: int  # in it
  step: jax.stages.Traced | None  # as it would be compiled
  attention: Choice | None = None
  task: Task | None = None


def make_island(run: RunConfig, devices: Any) -> Island:
  """An island's trainer and batch, as they would be.

  Args:
    run: the configuration.
    devices: of the mesh, see `sharding.make_mesh`.

  Raises:
    UserError: mesh, batch or dimensions do not fit.
  """
  task = assembly.make_task(run)
  assembly.check_batch(run, task)
  unused_settings.warn(run, task)
  trainer = assembly.make_trainer(run, task, devices)
  shapes, tokens = batch_shapes(task)
  attention = kernels.attention(run, task, trainer.mesh)
  step = trainer.train_step.trace(shapes)
  return Island(trainer, shapes, tokens, step, attention, task)


def batch_shapes(task: Task) -> tuple[PyTree, int]:
  """Returns the shapes of a training batch, and the tokens in it."""
  first = preparation.blank_batch(task) or assembly.first_batch(task)
  shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), first)
  return shapes, validation.batch_tokens(task, first)


def local_plan(run: RunConfig, task: Task, accelerators: int) -> Plan:
  """Returns the plan of an island on this machine, without tracing its step.

  Args:
    run: The configuration of that island.
    task: The task of the run.
    accelerators: The island's devices, or 0 if it uses those of this process.
  """
  devices = accelerators or run.mesh.processes * jax.local_device_count()
  if run.launch.runtime == 'threads':
    devices = len(assembly.device_parts(run.island_count)[0])
  run = fitting.replace(run, {'mesh.topology': ''})
  task = assembly.own_task(run, task)
  trainer = assembly.make_trainer(run, task, devices)
  batch, tokens = batch_shapes(task)
  # The loss may need a kernel that only the accelerators have, and their
  # activations take none of the host's memory.
  plan = make_plan(
    run,
    Island(trainer, None if accelerators else batch, tokens, None, task=task),
  )
  return dataclasses.replace(plan, on_cpu=plan.on_cpu and not accelerators)


def slice_plan(run: RunConfig, task: Task, devices: int) -> Plan:
  """Returns the plan of an island on accelerators, without compiling its step.

  It reads no data, and has no figures for tokens or operations. The step time
  of a large model is that on the chips of `mesh.topology`, if the shapes of the
  task's batches are known.

  Raises:
    UserError: The mesh, batch or fragments do not fit.
  """
  plain = fitting.replace(run, {'mesh.topology': ''})
  trainer = assembly.make_trainer(plain, task, devices)
  plan = make_plan(
    plain, Island(trainer, None, 0, None, task=task), accelerated=True
  )
  if plan.parameters < _TIMED_PARAMETERS_MIN:
    return plan
  return dataclasses.replace(plan, step_s=_step_s(run, task, devices))


def _step_s(run: RunConfig, task: Task, devices: int) -> float | None:
  if not run.mesh.topology or preparation.blank_batch(task) is None:
    return None
  try:
    with gpu_compiler.as_if_on(run.mesh.topology):
      trainer = assembly.make_trainer(run, task, devices)
      step = trainer.train_step.trace(batch_shapes(task)[0])
  except UserError:  # The real devices may be of another kind.
    return None
  return _speed(run, trainer, flops(step.jaxpr.jaxpr))[0]


def _speed(
  run: RunConfig, trainer: Trainer, step_flops: int
) -> tuple[float | None, str]:
  """Returns the time of a step, if it is known, and what that rests on."""
  step_s, source = None, ''
  if peak := chip_flops(run, trainer):
    at_peak_s = step_flops / (math.prod(trainer.mesh.shape.values()) * peak)
    step_s = at_peak_s / UTILISATION
    source = f"at an assumed {UTILISATION:.0%} of the chips' peak"
    is_like_benchmark = run.task == tasks.LANGUAGE_MODEL and run.inner.bf16
    if run.mesh.topology == f'{MEASURED_GPU}:1' and is_like_benchmark:
      step_s = _MEASURED_OVERHEAD_S + at_peak_s / _MEASURED_UTILISATION
      source = 'by the speeds that were measured on this GPU'
    if run.inner.fp8:
      source += ' in bfloat16, without any gain from FP8'
  # In virtual time, the floor is simulated and takes no time.
  floor_s = run.launch.step_floor_ms / 1000
  if run.launch.runtime != 'virtual' and floor_s > (step_s or 0):
    return floor_s, 'as launch.step_floor_ms declares'
  return step_s, source


def make_plan(
  run: RunConfig, island: Island, *, accelerated: bool = False
) -> Plan:
  """Returns the figures of a run. Raises UserError if its fragments do not fit.

  Args:
    run: The configuration.
    island: Its inner training.
    accelerated: Whether the island has accelerators, whatever this machine has.
  """
  trainer = island.trainer
  planned = assembly.layout(run, trainer.param_shapes)
  run, partition = planned.run, planned.partition
  chips = math.prod(trainer.mesh.shape.values())
  step_flops = flops(island.step.jaxpr.jaxpr) if island.step else 0
  accelerated = accelerated or bool(run.mesh.topology)
  on_cpu = not accelerated and jax.default_backend() == 'cpu'
  saves, keep_every = run.checkpoint.every_s > 0, run.checkpoint.keep_every
  # With the anchors.
  state = whole_bytes(trainer.carry) + 4 * sum(partition.sizes)
  shared, limit = _sharing(run, island.task), chip_limit(run, trainer)
  kernel, reason = island.attention or (None, None)
  step_s, speed_source = _speed(run, trainer, step_flops)
  up, down = _wire_bytes(run, partition)
  chip = device_memory.parts(run, trainer, partition, on_cpu=on_cpu)
  plan = Plan(
    parameters=sum(partition.sizes),
    islands=run.island_count,
    steps=run.steps,
    step_tokens=island.tokens,
    topology=run.mesh.topology,
    chips=chips,
    chip=chip,
    anchors=chip[device_memory.ANCHORS],
    activations=kept_bytes(run, island) // chips,
    host=_host_parts(
      run,
      trainer,
      partition,
      max(up),
      on_cpu=on_cpu,
      evaluates=shared.evaluates,
    ),
    syncer=_syncer_parts(run, partition, _donation(run, trainer)),
    fragments=partition.sizes,
    period=run.sync.period,
    overlap=run.sync.overlap,
    upload=sum(up),
    download=sum(down),
    round_bytes=max(x + y for x, y in zip(up, down, strict=True)),
    step_flops=step_flops,
    step_s=step_s,
    speed_source=speed_source,
    evaluator={} if shared.evaluates else _evaluator_parts(run, island),
    tensors=len(jax.tree.leaves(trainer.param_shapes)),
    shards=run.sync.shards,
    local_chips=max(1, chips // run.mesh.processes),
    on_cpu=on_cpu,
    island_checkpoint=state if saves else 0,
    checkpoints=run.checkpoint.keep + 1 if saves else 0,
    milestones=run.steps // keep_every if keep_every else 0,
    attention=kernel,
    attention_reason=reason,
    chip_limit=limit,
    advice=device_memory.advice(run, trainer, limit),
    sharing=shared,
  )
  return _with_anchors(_with_exchange(plan, planned, trainer), run, None)


def _with_anchors(plan: Plan, run: RunConfig, step: Compiled | None) -> Plan:
  """Counts the anchors on the chips, or on their host if the island would offload them."""
  chip = plan.chip | {device_memory.ANCHORS: plan.anchors}
  host = {k: x for k, x in plan.host.items() if k != _PINNED}
  peak = sum(chip.values()) + plan.activations
  if step is not None and not step.too_large:
    peak = max(device_memory.moments(chip, step, plan.sharing).values())
  if device_memory.offloads(run, peak, 0 if plan.on_cpu else plan.chip_limit):
    chip = device_memory.without_anchors(chip)
    # A single host needs no other copy of the anchors.
    shared = host['anchors'] * (run.mesh.processes == 1)
    host[_PINNED] = max(0, plan.local_chips * plan.anchors - shared)
  return dataclasses.replace(
    plan, chip={k: x for k, x in chip.items() if x}, host=host
  )


def _with_exchange(
  plan: Plan, planned: assembly.Layout, trainer: Trainer
) -> Plan:
  """Adds the costs of merging and of joining, and the size of the logs."""
  run = planned.run
  state = InnerState(trainer.carry[1:], None)
  state_bytes = 4 * state.size(can_restart=True).whole
  sends_differences = A.quantizes(methods.download(run))
  return dataclasses.replace(
    plan,
    logs=log_sizes.total(run, plan.parameters, plan.step_s),
    merge_flops=_merge_flops(run, planned.partition),
    merge_serial_flops=_merge_serial_flops(run, planned.partition),
    sparse_broadcast=run.sync.download == compress.TOPK,
    whole_download=4 * plan.parameters if sends_differences else plan.download,
    peer_state=state_bytes if _donation(run, trainer) else 0,
    peer_state_s=run.sync.limits.donation_s,
    makes_start=assembly.makes_start(planned),
    merges_in_pieces=_merges_in_pieces(run),
    merges_packed=_merges_packed(run),
    has_tls=run.launch.transport.tls
    and run.launch.runtime in ('processes', 'ray'),
  )


def _merges_in_pieces(run: RunConfig) -> bool:
  return run.sync.merge in outer.MERGE_RULES and not run.sync.upload_filter


def _merges_packed(run: RunConfig) -> bool:
  return _merges_in_pieces(run) and run.sync.upload in compress.BLOCKWISE


def _merge_flops(run: RunConfig, partition: A.Partition) -> int:
  if run.sync.merge != outer.ISOTROPIC:
    return 0
  shapes = partition.shapes
  return sum(isotropic.cost(shapes[k], x) for k, x in partition.tensors.items())


def _merge_serial_flops(run: RunConfig, partition: A.Partition) -> int:
  """Sums the longest decomposition of each fragment, as they merge in turn."""
  if run.sync.merge != outer.ISOTROPIC:
    return 0
  return sum(
    max(
      isotropic.serial_cost(x.shape, partition.tensors[name])
      for name, x in partition.specs(p).items()
    )
    for p in range(len(partition.sizes))
  )


def chip_flops(run: RunConfig, trainer: Trainer) -> float | None:
  """Returns the peak FLOP/s of one chip, if it is known."""
  if run.mesh.topology and not run.mesh.peak_tflops:
    return topologies.find(run.mesh.topology).chip.flops_per_s
  device = trainer.mesh.abstract_mesh.abstract_device
  kind = device.device_kind if device else ''
  return utilization.device_peak(kind, run.mesh.peak_tflops)


def chip_limit(run: RunConfig, trainer: Trainer) -> int:
  if run.mesh.topology:
    chip = topologies.find(run.mesh.topology).chip
    pool = accelerators.memory_fraction() if chip.gpu else 1
    return int(chip.memory_bytes * pool)
  if not isinstance(trainer.mesh, jax.sharding.Mesh):
    return 0
  limit, gpus = device_memory.limit(trainer), accelerators.gpus()
  if gpus and run.launch.runtime == 'processes':  # Islands may share a GPU.
    own = accelerators.share(run.island_count * run.mesh.processes, len(gpus))
    total = limit / accelerators.memory_fraction()
    free = accelerators.Memory(int(total) >> 20, int(total) >> 20)
    share = accelerators.shared_fraction(own, [free] if limit else [])
    return int(total * (accelerators.users_fraction() or share))
  return limit


def _sharing(run: RunConfig, task: Task | None) -> device_memory.Sharing:
  # A topology names the devices of each island.
  devices = run.island_count if run.mesh.topology else jax.local_device_count()
  if run.launch.runtime == 'virtual':
    devices = _machine_devices(run)
  if task is None:
    return device_memory.sharing(run, devices)
  has_accelerators = run.launch.runtime in ('processes', 'ray') and bool(
    run.mesh.topology or accelerators.gpus()
  )
  on_island = assembly.evaluates_on_island(run, task) or (
    has_accelerators and assembly.is_slow_on_cpu(run, task)
  )
  return device_memory.sharing(run, devices, on_island)


def _machine_devices(run: RunConfig) -> int:
  """In virtual time, a topology names the devices that all islands share."""
  if not run.mesh.topology:
    return jax.local_device_count()
  topology = topologies.find(run.mesh.topology)
  return topology.chips // topology.hosts


def _in_virtual_time(
  run: RunConfig, plan: Plan, trainer: Trainer, step: Compiled | None
) -> Plan:
  """Adds what the machine of a virtual run holds, and a mesh that would fit."""
  if run.launch.runtime != 'virtual':
    return plan
  arguments = (
    assembly.layout(run, trainer.param_shapes),
    trainer,
    _machine_devices(run),
    step.temporary_bytes if step else plan.activations,
    plan.chip_limit,
  )
  mesh = virtual_memory.fitting_mesh(*arguments)
  machine = virtual_memory.machine(*arguments)
  return dataclasses.replace(
    plan,
    virtual=machine,
    first_checkpoint_s=run.checkpoint.wall_every_s or None,
    work=virtual_time.work(
      arguments[0], machine.groups, plan.step_tokens, plan.step_s
    ),
    advice=f'set {mesh}' if mesh else plan.advice,
  )


def local_devices(run: RunConfig) -> list[jax.Device]:
  """Returns the devices that `train` would give an island on this machine."""
  platforms.require()
  if run.launch.runtime == 'virtual':
    return jax.local_devices()
  if run.launch.runtime == 'threads' or jax.default_backend() == 'gpu':
    return assembly.device_parts(run.island_count)[0]
  return jax.devices()


def devices_of(topology: str) -> list[jax.Device] | int:
  """Returns devices to compile for, or only their number without the compiler."""
  compiler = tpu_compiler if topologies.tpu(topology) else gpu_compiler
  if compiler.is_installed():
    return compiler.devices(topology)
  return topologies.find(topology).chips


def traced_plan(run: RunConfig) -> Plan:
  """Returns the plan of a run's islands without compiling their step."""
  name = run.mesh.topology
  devices = topologies.find(name).chips if name else local_devices(run)
  user_code.load(user_code.named(run))
  with gpu_compiler.as_if_on(name):
    return make_plan(run, make_island(run, devices))


def compiled_plan(run: RunConfig) -> tuple[Plan, Compiled | None]:
  """The plan of a run, and its step compiled where the compiler is there.

  Raises:
    UserError: mesh, batch, dimensions or fragments do not fit, or the code that
      the settings name cannot be used.
  """
  name = run.mesh.topology
  devices = devices_of(name) if name else local_devices(run)
  can_compile = not isinstance(devices, int)
  if run.launch.runtime == 'virtual':
    each, _ = virtual_memory.groups(run, _machine_devices(run))
    devices = devices[:each] if can_compile else each
  user_code.load(user_code.named(run))
  with gpu_compiler.as_if_on(name):
    island = make_island(run, devices)
    assembly.check_extensions(run, island.trainer.param_shapes)
    plan = make_plan(run, island)
    if not can_compile:
      return _in_virtual_time(run, plan, island.trainer, None), None
    step = tpu_compiler.compile_step(island.step)
    plan = _in_virtual_time(run, plan, island.trainer, step)
    if not step.too_large and _evaluates_on_chips(run, plan):
      own = device_memory.evaluation(
        run, island.task, island.trainer, island.batch
      )
      step = step._replace(evaluation_bytes=own.bytes, too_large=own.too_large)
  return _with_anchors(plan, run, step), step


def _evaluates_on_chips(run: RunConfig, plan: Plan) -> bool:
  """Returns whether the evaluation uses the chips of one island."""
  is_one_host = run.mesh.processes == 1 and not topologies.tpu(plan.topology)
  return not plan.on_cpu and (
    plan.sharing.evaluator or plan.sharing.evaluates or is_one_host
  )


def kept_bytes(run: RunConfig, island: Island) -> int:
  """Returns what all chips keep of one microbatch for the backward pass."""
  if island.batch is None:
    return 0
  parts = run.inner.accumulate
  batch = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(
      (x.shape[0] // parts, *x.shape[1:]), x.dtype
    ),
    island.batch,
  )
  params, _, state = island.trainer.carry

  def backward(params: Any, state: Any, batch: Any, frozen: PyTree) -> Any:
    def loss(params: Any) -> jax.Array:
      return island.trainer.model.loss(
        params, state, batch, jax.random.key(0), frozen
      )[0]

    return jax.vjp(loss, params)[1]

  frozen = island.trainer.frozen_shapes
  return whole_bytes(jax.eval_shape(backward, params, state, batch, frozen))


def _host_parts(
  run: RunConfig,
  trainer: Trainer,
  partition: A.Partition,
  upload: int,
  *,
  on_cpu: bool,
  evaluates: bool,
) -> Parts:
  rounds = virtual_memory.in_flight(run)
  parts = {
    'anchors': 4 * sum(partition.sizes),  # in f32
    'contributions': (rounds + 1) * upload,
    'received fragments': rounds * 4 * max(partition.sizes),
  }
  if run.checkpoint.every_s and not on_cpu:
    parts['copy for a checkpoint'] = (
      whole_bytes(trainer.carry) // run.mesh.processes
    )
  # On CPU this is a view of a copy that takes the place of a checkpoint's.
  if not (on_cpu and run.checkpoint.every_s):
    parts['optimizer state for a newcomer'] = _donation(run, trainer)
  if evaluates:
    parts['model that is evaluated'] = 4 * sum(partition.sizes)
  if trainer.frozen_shapes is not None:  # It is loaded one tensor at a time.
    largest = max(map(whole_bytes, jax.tree.leaves(trainer.frozen_shapes)))
    parts['loading the base, beyond that'] = max(
      0, largest + parts['anchors'] - sum(parts.values())
    )
  return parts


def _donation(run: RunConfig, trainer: Trainer) -> int:
  """Returns the bytes that a rejoining island is sent besides parameters."""
  limits = run.sync.limits
  size = sum(x.size for x in jax.tree.leaves(trainer.param_shapes))
  if (
    run.lanes == 1 or not limits.donors_max or size > limits.donation_params_max
  ):
    return 0
  return whole_bytes(trainer.carry[1:])


def _evaluator_parts(run: RunConfig, island: Island) -> Parts:
  size = sum(x.size for x in jax.tree.leaves(island.trainer.param_shapes))
  parts = {'parameters': 4 * size, 'copy that is evaluated': 4 * size}
  if frozen := whole_bytes(island.trainer.frozen_shapes):
    parts['frozen parameters'] = frozen
  if run.metrics.eval_every_s or run.metrics.eval_every_steps:
    parts['exported parameters'] = 4 * size
  if isinstance(run.model, ModelOptions):
    # The parameters on the host are freed before any of these are computed.
    parts['activations, beyond that'] = max(0, _evaluated(run) - 4 * size)
  return parts


def _evaluated(run: RunConfig) -> int:
  """Returns the bytes that the built-in transformer needs to evaluate a batch."""
  model, length = run.model, run.data.sequence
  tokens = length * held_out.text_rows(run.island_batch, length, model.vocab)
  chunk = cross_entropy.chunk_tokens(model.loss_chunk, model.vocab)
  logits = 2 * min(tokens, chunk if chunk > 0 else tokens) * model.vocab
  scores = 3 * tokens * model.heads * min(length, attention_lib.QUERY_BLOCK)
  hidden = 3 * tokens * model.mlp_width
  return 4 * (6 * tokens * model.width + max(logits, scores, hidden))


def syncer_bytes(planned: assembly.Layout) -> int:
  """Returns what a syncer holds, with a copy of the initial parameters."""
  return sum(
    _syncer_parts(
      planned.run, planned.partition, 4 * sum(planned.partition.sizes)
    ).values()
  )


def _wire_bytes(run: RunConfig, partition: A.Partition) -> list[list[int]]:
  """Returns the bytes of each fragment, as uploaded and as downloaded."""
  codec = methods.download(run)
  return [
    max(methods.upload_bytes(run, partition), key=sum),
    [
      methods.wire_bytes(partition, p, codec) for p in range(run.sync.fragments)
    ],
  ]


def _syncer_parts(
  run: RunConfig, partition: A.Partition, donation: int
) -> Parts:
  up, down = _wire_bytes(run, partition)
  upload, download = max(up), sum(down)
  every = [partition.specs(p) for p in range(len(partition.sizes))]
  tx = methods.outer_optimizer(run)
  outer = whole_bytes([jax.eval_shape(tx.init, specs) for specs in every])
  rounds = virtual_memory.in_flight(run)
  # A snapshot keeps the values that merges replace while it is being written.
  snapshot = whole_bytes(every) + outer
  if A.quantizes(methods.download(run)):
    snapshot += whole_bytes(every)
    download *= payload_sizes.history_length(download / whole_bytes(every))
    download += whole_bytes(every)  # whole, for those that are far behind
  elif run.sync.download == 'f32':
    download = 0  # They are views of the parameters.
  # Quantized contributions are decoded only for their merge.
  decoded = max(map(whole_bytes, every))
  contributions = rounds * decoded
  working = {}
  if _merges_packed(run):
    contributions = (rounds + 1) * upload  # One more is being laid out.
    working = {'merges in progress': run.sync.shards * MERGE_COPIES * decoded}
  elif A.quantizes(methods.upload(run)):
    contributions = rounds * upload + decoded
  if run.checkpoint.every_s > 0:
    working['snapshot in progress'] = snapshot
  if stacked := outer_rows.stacked_bytes(run, partition):
    working['stacked pseudo-gradients'] = stacked
  is_isotropic = run.sync.merge == 'isotropic'
  return {
    'parameters': whole_bytes(every),
    'outer optimizer': outer,
    **({'isotropic merge': ISOTROPIC_COPIES * decoded} if is_isotropic else {}),
    **working,
    'newest broadcasts': download,
    'contributions': run.island_count * contributions,
    'optimizer state for a newcomer': donation,
  }
