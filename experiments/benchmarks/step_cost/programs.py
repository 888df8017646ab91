"""Compiles the training step of a shipped config."""

from collections.abc import Mapping
import time

import jax

from diloco_jax import config as config_lib
from diloco_jax.config import files
from diloco_jax.config import tasks
from diloco_jax.data.options import DataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.models.options import ModelOptions
from diloco_jax.planner import estimate
from diloco_jax.planner import gpu_compiler
from diloco_jax.planner import report
from diloco_jax.runtimes.one_program import planning
from diloco_jax.training.trainer import Trainer
from experiments.benchmarks.step_cost import hlo


def compile_config(name: str, settings: Mapping[str, object]) -> str:
  """Returns the HLO of a config's step for `mesh.topology`, with its facts.

  `hlo.facts` reads the facts, which are for one device and one step:

    model_flops    The useful FLOPs. Only causal language models have them.
    least_sent     The bytes of the weights and the gradients, if each is
                   exchanged once in bfloat16.
    compile_cpu_s  The CPU time of tracing and compiling in this process,
                   including the merges of `one_program`.
    gib            The memory that the step holds.

  Args:
    name: The name of a shipped config.
    settings: Values by dotted path. Names that start with `xla_` are options of
      the compiler.

  Raises:
    UserError: The config, a setting or an option is invalid, or the topology's
      compiler is missing.
  """
  options = {k: x for k, x in settings.items() if k.startswith('xla_')}
  run = _resolve(name, {k: x for k, x in settings.items() if k not in options})
  began_s = time.process_time()
  with gpu_compiler.as_if_on(run.mesh.topology):
    trainer, step = _trace(run)
    compiled = _compile(step, options)
  islands = run.island_count if run.is_one_program else 1
  facts = {}
  if run.task == tasks.LANGUAGE_MODEL:
    facts['model_flops'] = islands * _model_flops(run) / trainer.mesh.size
  facts['least_sent'] = _least_sent_bytes(trainer, islands)
  facts['compile_cpu_s'] = round(time.process_time() - began_s)
  facts['gib'] = round(_held_bytes(compiled) / 2**30, 1)
  return hlo.with_facts(compiled.as_text() or '', facts)


def _resolve(name: str, settings: Mapping[str, object]) -> config_lib.RunConfig:
  config, problems = files.load(name)
  if config is None:
    raise UserError([x._replace(where=name) for x in problems])
  types = config_lib.leaf_types(config)
  for path, value in settings.items():
    if path not in types:
      expected = 'a setting of docs/configuration.md, or xla_OPTION'
      problems.append(Problem(path, 'an unknown setting', expected, ''))
      continue
    try:
      config.update_from_flattened_dict({path: value})
    except TypeError:
      expected = f'a value of type {types[path].__name__}'
      problems.append(Problem(path, repr(value), expected, ''))
  if problems:
    raise UserError(problems)
  return config_lib.resolve(config)


def _trace(run: config_lib.RunConfig) -> tuple[Trainer, jax.stages.Traced]:
  topology = run.mesh.topology
  devices = estimate.devices_of(topology) if topology else jax.devices()
  if isinstance(devices, int):
    fix = report.missing_compiler(topology)
    raise UserError([Problem('mesh.topology', topology, '', fix)])
  if run.is_one_program:
    program, step = planning.traced(run)
    program.merges.temporary_bytes()  # Compiling them is part of the start.
    return program.trainer, step
  island = estimate.make_island(run, devices)
  assert island.step is not None
  return island.trainer, island.step


def _compile(
  step: jax.stages.Traced, options: dict[str, object]
) -> jax.stages.Compiled:
  try:
    compiled: jax.stages.Compiled = step.lower().compile(options)
  except jax.errors.JaxRuntimeError as e:
    if not any(name in str(e) for name in options):
      raise
    raise UserError([Problem('the options of XLA', str(e), '', '')]) from e
  return compiled


def _model_flops(run: config_lib.RunConfig) -> int:
  """Returns the FLOPs of one island's step, as MaxText counts them.

  Each token costs 6 FLOPs for each active weight, or 4 if the weights are
  frozen, and those of causal attention.
  """
  model = run.model
  assert isinstance(model, ModelOptions) and isinstance(run.data, DataOptions)
  query_width = model.heads * model.head_width
  key_width = model.key_value_heads * model.head_width
  active_mlps = model.experts_used if model.experts else 1
  attention_columns = 2 * query_width + 2 * key_width
  mlp_columns = 3 * model.mlp_width * active_mlps + model.experts
  columns = model.depth * (attention_columns + mlp_columns) + model.vocab
  weight_flops = (4 if run.lora.rank else 6) * model.width * columns
  attention_flops = 6 * model.depth * query_width * run.data.sequence
  tokens = run.island_batch * run.data.sequence
  return tokens * (weight_flops + attention_flops)


def _least_sent_bytes(trainer: Trainer, islands: int) -> float:
  mesh = trainer.mesh.shape
  parameters: int = sum(x.size for x in jax.tree.leaves(trainer.param_shapes))
  share = islands / mesh.get('island', 1) / mesh['tensor'] / mesh['expert']
  replicas: int = mesh['data'] * mesh['fsdp']
  return float(4 * parameters * share * (1 - 1 / replicas))


def _held_bytes(compiled: jax.stages.Compiled) -> int:
  memory = compiled.memory_analysis()
  assert memory is not None
  return int(
    memory.argument_size_in_bytes
    + memory.output_size_in_bytes
    - memory.alias_size_in_bytes
    + memory.temp_size_in_bytes
  )
