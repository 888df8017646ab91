"""`plan` for a run whose islands are one program."""

from collections.abc import Iterator
import dataclasses
import json

import jax

from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import xla
from diloco_jax.planner import estimate
from diloco_jax.planner import gpu_compiler
from diloco_jax.planner import log_sizes
from diloco_jax.planner import report
from diloco_jax.planner import waste
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import kernels
from diloco_jax.runs.assembly import unused_settings
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.memory import device_memory
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.training import flops
from diloco_jax.training import platforms
from diloco_jax.training import sharding
from diloco_jax.training import tpu_compiler


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
  """The figures of a program, in bytes and seconds."""

  parameters: int
  islands: int
  topology: str
  mesh: dict[str, int]
  attention: str | None
  chip: dict[str, int]  # What each chip holds, by purpose.
  chip_limit: int  # 0 if it is unknown.
  checkpoint: int
  step_s: float | None
  not_compiled: str | None
  fits: bool
  advice: str
  milestones: int = 0  # Of the whole run, like `logs`.
  logs: int = 0
  leaner: waste.Leaner | None = None

  def as_json(self) -> str:
    leaner = self.leaner.fields() if self.leaner else None
    return json.dumps(dataclasses.asdict(self) | {'leaner': leaner})

  def lines(self) -> Iterator[str]:
    mesh = ' x '.join(f'{axis}={size}' for axis, size in self.mesh.items())
    yield (
      f'{report.count(self.parameters)} parameters; {self.islands} islands in one'
      f' program on {self.topology or "this machine"}, with {mesh}'
    )
    if self.attention:
      yield f'attention: {self.attention}'
    yield from report.table('each chip', self.chip)
    if self.not_compiled:
      yield f"not compiled, so a step's own memory is unknown: {self.not_compiled}"
    if not self.fits:
      yield f'DOES NOT FIT into {report.gib(self.chip_limit)} GiB; {self.advice}'
    elif self.chip_limit:
      yield f'it {"may fit" if self.not_compiled else "fits"} into {report.gib(self.chip_limit)} GiB'
    yield f'a checkpoint takes {report.with_unit(self.checkpoint)} of disk'
    yield (
      f'the milestones of the whole run take {report.with_unit(self.milestones)},'
      f' and its logs {report.with_unit(self.logs)}'
    )
    if self.step_s:
      yield f"a step takes {self.step_s:.3g} s at {estimate.UTILISATION:.0%} of the chips' peak"
    if self.leaner:
      yield from self.leaner.lines()


def traced(run: RunConfig) -> tuple[Program, jax.stages.Traced]:
  """Returns the step for `mesh.topology`, within `gpu_compiler.as_if_on`."""
  if not run.mesh.topology:
    platforms.require()
  devices = (
    estimate.devices_of(run.mesh.topology)
    if run.mesh.topology
    else jax.devices()
  )
  user_code.load(user_code.named(run))
  task = assembly.make_task(run)
  assembly.check_batch(run, task)
  assembly.check_extensions(run, assembly.param_shapes(task, run.seed))
  unused_settings.warn(run, task)
  program = Program(
    run, task, sharding.make_program_mesh(run.mesh, run.island_count, devices)
  )
  batch = preparation.blank_batch(task) or assembly.first_batch(task)
  limit = estimate.chip_limit(run, program.trainer)
  return program, program.fitted(batch, limit)


def _held(program: Program) -> dict[str, int]:
  params, state, model_state = program.shapes
  rule = [getattr(x.shift, 'rule', None) for x in state.fragments]
  fragments = [
    x if own is None else x._replace(shift=x.shift._replace(rule=None))
    for x, own in zip(state.fragments, rule, strict=True)
  ]
  parts = {
    "the islands' parameters": (params, model_state),
    'inner optimizer': state.inner,
    'global model': state.global_params,
    'outer optimizer and pending merges': fragments,
    "island rule's state": rule if jax.tree.leaves(rule) else None,
    'frozen parameters': program.trainer.frozen_shapes,
  }
  return {
    name: sharding.device_bytes(x) for name, x in parts.items() if x is not None
  }


def _leaner(program: Program, limit: int) -> waste.Leaner | None:
  """Returns less wasteful settings that an estimate from shapes lets fit."""
  run, mesh = program.run, program.mesh
  if xla.platform(mesh) == 'cpu':
    return None
  steps = waste.Steps(run, mesh)
  # The gradients of a microbatch, and their sum.
  gradients = 2 * sharding.device_bytes(program.shapes.params)
  held = sum(_held(program).values()) + gradients

  def estimated(other: RunConfig) -> int | None:
    size = steps.activations(other)
    return None if size is None else held + run.island_count * size // mesh.size

  return waste.search(run, limit, estimated)


def make(run: RunConfig) -> Plan:
  """Compiles the step if the compiler is installed. Raises UserError."""
  name = run.mesh.topology
  with gpu_compiler.as_if_on(name):
    program, step = traced(run)
    attention = kernels.attention(run, program.task, program.mesh)
    can_compile = isinstance(program.mesh, jax.sharding.Mesh)
    compiled = tpu_compiler.compile_step(step) if can_compile else None
    too_large = compiled.too_large if compiled else ''
    merging = (
      program.merges.temporary_bytes() if compiled and not too_large else 0
    )
    peak = estimate.chip_flops(run, program.trainer)
    of_one = program.trainer.train_step.trace(program.trainer.batch_shapes)
  chip, limit = _held(program), estimate.chip_limit(run, program.trainer)
  if compiled and not too_large:
    stepping = compiled.bytes - sum(chip.values())
    chip['only while a step runs'] = max(stepping, merging)
  saved = program.shapes, program.shapes.state.global_params
  per_chip = (
    run.island_count * flops.count(of_one.jaxpr.jaxpr) / program.mesh.size
  )
  parameters = sum(program.layout.sizes)
  every = run.checkpoint.keep_every
  outer = program.outer_states(program.shapes)
  milestone_bytes = 4 * parameters + sharding.whole_bytes(outer)
  fits = not too_large and not 0 < limit < sum(chip.values())
  return Plan(
    parameters=parameters,
    milestones=milestone_bytes * (run.steps // every) if every else 0,
    logs=log_sizes.total(program.run, parameters, None),
    islands=run.island_count,
    topology=name,
    mesh=dict(program.mesh.shape),
    attention=attention.kernel if attention else None,
    chip=chip,
    chip_limit=limit,
    checkpoint=sharding.whole_bytes(saved),
    step_s=per_chip / (peak * estimate.UTILISATION) if peak else None,
    not_compiled=(too_large or None)
    if compiled
    else report.missing_compiler(name),
    fits=fits,
    leaner=_leaner(program, limit) if fits else None,
    advice=device_memory.advice(run, program.trainer, limit),
  )
