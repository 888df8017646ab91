"""The step time and the message sizes of the run that a small model stands in for."""

import functools
import sys
from typing import NamedTuple

from diloco_jax import algorithm
from diloco_jax import config as config_lib
from diloco_jax.config import files
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.planner import estimate
from diloco_jax.planner import fitting
from diloco_jax.planner import retargeting
from diloco_jax.runs import assembly
from diloco_jax.runs.method import methods

SETTING = 'launch.stand_in_for'


class _Original(NamedTuple):
  step_s: float | None
  partition: algorithm.Partition


def _resolved(name: str, topology: str, islands: int) -> RunConfig:
  first = sys.modules.get(files.MODULE)
  config, problems = files.load(name)
  if first is not None:  # The run's own config file may define its functions.
    sys.modules[files.MODULE] = first
  if config is None:
    raise UserError(problems)
  own = config.mesh.topology
  config.islands, config.mesh.topology = islands, topology or own
  run = config_lib.resolve(config)
  return fitting.replace(run, retargeting.for_plan(run, own, ()))


@functools.cache
def _original(value: str, islands: int) -> _Original:
  name, _, topology = value.partition('@')
  try:
    run = _resolved(name, topology, islands)
    step_s = estimate.traced_plan(run).step_s if run.mesh.topology else None
    shapes = assembly.param_shapes(assembly.make_task(run), run.seed)
    return _Original(step_s, assembly.layout(run, shapes).partition)
  except UserError as e:
    named = (
      x._replace(where=f'{SETTING}={value}: {x.where}') for x in e.problems
    )
    raise UserError(list(named)) from e


def step_s(run: RunConfig) -> float:
  """Returns the planned time of the other run's step. Raises UserError."""
  value = run.launch.stand_in_for
  if (found := _original(value, run.islands).step_s) is None:
    fix = f'write {value}@h100:1, or set launch.step_floor_ms'
    raise UserError([Problem(SETTING, 'a config without a topology', '', fix)])
  return found


def scale(
  run: RunConfig, own: algorithm.Partition, codec: str | algorithm.Codec
) -> float:
  """Returns how many times as large the other model's messages are in a codec."""
  theirs, ours = (
    sum(methods.wire_bytes(x, p, codec) for p in range(len(x.sizes)))
    for x in (_original(run.launch.stand_in_for, run.islands).partition, own)
  )
  return theirs / ours
