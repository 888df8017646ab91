"""Turns a plan into the memory and disk sizes that the launchers request."""

from collections.abc import Sequence
import dataclasses
import math
from typing import TYPE_CHECKING, NamedTuple

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import files
from diloco_jax.config import flag_values
from diloco_jax.config import method as method_lib
from diloco_jax.config import schema
from diloco_jax.config import user_code
from diloco_jax.config import validation
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.planner import hardware

if TYPE_CHECKING:  # JAX is imported only once a plan is made.
  from diloco_jax.planner.estimate import Plan

GIB = 1 << 30
HEADROOM = 1.2  # For the error of the predicted peaks.
SYSTEM_GIB = 4  # For the operating system, or Ray, and the data pipeline.
TPU_RUNTIME_GIB = 28  # An allowance for libtpu and its compiler; not measured.
SYSTEM_DISK_GIB = 50  # For the system and the packages.
HEAD_CORES = 4  # At least. All but one are for transfers and evaluation.
# The files that these name may exist only on the remote machines.
_DATA_SETTINGS = ('path', 'mixture', 'tokenizer')


class Needs(NamedTuple):
  """What a run needs of its hosts, with headroom."""

  island_gib: int  # Of each host, because any of them may become the first.
  head_gib: int  # Of the machine with the syncer and the evaluator.
  island_disk_gib: int
  head_disk_gib: int
  head_cores: int = HEAD_CORES


class UnknownSizeError(UserError):
  """The run cannot be planned here, though it may work on the remote hosts."""


def needs(plan: 'Plan', *, evaluator: bool = True) -> Needs:
  """Returns the sizes for a plan, with or without an evaluator."""
  from diloco_jax.planner import footprint

  def padded(size: int) -> int:
    return math.ceil(HEADROOM * size / GIB)

  peaks = footprint.peaks(plan)
  head = plan.shards * peaks.syncer + evaluator * peaks.evaluator
  model = plan.syncer['parameters']
  checkpoint = model + plan.syncer['outer optimizer']
  # A new final or best model is written before the previous one is removed.
  models = 4 if plan.checkpoints else 2
  stored = (
    (plan.checkpoints + plan.milestones) * checkpoint
    + models * model
    + plan.logs
  )
  return Needs(
    island_gib=padded(peaks.island) + SYSTEM_GIB + TPU_RUNTIME_GIB,
    head_gib=padded(head) + SYSTEM_GIB,
    island_disk_gib=padded(plan.checkpoints * plan.island_checkpoint),
    head_disk_gib=padded(stored) + SYSTEM_DISK_GIB,
    head_cores=_syncer_cores(plan) + HEAD_CORES - 1,
  )


def _syncer_cores(plan: 'Plan') -> int:
  """Returns the cores that the syncer needs, and as much room as is possible."""
  from diloco_jax.planner import keeping_up

  def of_all_shards(each: int) -> int:
    return min(plan.shards * each, keeping_up.MACHINE_CORES_MAX)

  if not plan.step_s:
    return plan.shards
  needed = keeping_up.syncer_cores(plan) or of_all_shards(keeping_up.CORES_MAX)
  most = of_all_shards(keeping_up.ADVISED_CORES_MAX)
  return max(needed, min(keeping_up.advised_cores(plan) or most, most))


def values(name: str, settings: Sequence[str]) -> dict[str, object]:
  """Returns the settings by path, if any load. Overrides are left as text."""
  config, _ = files.load(name)
  found: dict[str, object] = schema.flatten(config.to_dict()) if config else {}
  paths = [x.removeprefix('--config.').partition('=')[0] for x in settings]
  for word in settings:
    setting, _, value = word.removeprefix('--config.').partition('=')
    found[setting] = value
  if found.get('method'):  # It discards the parts that the config file names.
    kept = {
      *paths,
      *str(found.get('method_overrides')).replace(',', ' ').split(),
    }
    found = {
      k: x for k, x in found.items() if k in kept or k not in method_lib.OWNED
    }
  return found


def load(name: str, settings: Sequence[str]) -> ConfigDict:
  """Returns a config with its `--config.KEY=VALUE` overrides applied.

  Raises:
    UnknownSizeError: It does not load on this machine.
  """
  config, problems = files.load(name)
  if config is None:
    raise UnknownSizeError(problems)
  paths = (x.removeprefix('--config.').partition('=')[0] for x in settings)
  method_lib.declare(config, paths)
  types = config_lib.leaf_types(config)
  for word in settings:
    path, _, text = word.removeprefix('--config.').partition('=')
    if path not in types:
      where, keys = f'--config.{path}', list(types)
      problems.append(validation.unknown_key(where, path, keys, 'train --help'))
      continue
    try:
      value = flag_values.parse(types[path], text)
      config.update_from_flattened_dict({path: value})
    except (TypeError, ValueError):
      expected = f'a value of type {types[path].__name__}'
      problems.append(Problem(f'--config.{path}', text, expected, ''))
  if problems:
    raise UnknownSizeError(problems)
  return config


def plan_on(
  config: ConfigDict, settings: Sequence[str], host: hardware.Slice
) -> 'Plan':
  """Plans a run whose islands are slices of one type, without its data.

  Args:
    config: The result of `load`. It is changed.
    settings: The overrides that `load` was given.
    host: The type of the slices.

  Raises:
    UnknownSizeError: The settings or the task cannot be used on this machine.
    UserError: The mesh or the batch does not fit such a slice.
  """
  from diloco_jax.planner import estimate
  from diloco_jax.runs import assembly

  flags = [x.removeprefix('--config.').partition('=')[0] for x in settings]
  if not extensions.is_path(config.get('task')):
    for name in _DATA_SETTINGS:
      if name in config.get('data', ()):
        config.data[name] = ''
  try:
    run = config_lib.resolve(config, flags=flags)
    user_code.load(user_code.named(run))
    task = assembly.make_task(run)
    assembly.param_shapes(task, run.seed)
  except UserError as e:
    raise UnknownSizeError(e.problems) from e
  except Exception as e:  # The user's task may raise anything.
    problem = Problem('task', extensions.describe_error(e), '', '')
    raise UnknownSizeError([problem]) from e
  mesh = dataclasses.replace(
    run.mesh, processes=host.hosts, topology=hardware.topology_of(host)
  )
  run = dataclasses.replace(run, mesh=mesh)
  return estimate.slice_plan(run, task, host.devices)


def check_fit(plan: 'Plan', host: hardware.Slice) -> None:
  """Raises UserError if an island is too large for its hosts or chips."""
  sizes = {
    'host': (needs(plan).island_gib, host.memory_gib),
    'chip': (sum(plan.chip.values()) / GIB, host.device_bytes / GIB),
  }
  problems = [
    Problem(
      host.name,
      f'a run that needs {needed:.1f} GiB on each {what}',
      f'at most {limit:.0f} GiB',
      'see `diloco-jax plan`',
    )
    for what, (needed, limit) in sizes.items()
    if 0 < limit < needed
  ]
  if problems:
    raise UserError(problems)
