"""The paths that the package's modules had in earlier versions.

A stored setting may name a function by such a path.
"""

from diloco_jax.options import is_path

_PREFIX = 'diloco_jax.'

# The packages that have moved together with their modules.
_PACKAGES = {
  'launch.assembly': 'runs.assembly',
  'launch.corpus': 'runs.corpus',
  'launch.exchange': 'runs.method',
  'launch.one_program': 'runtimes.one_program',
  'launch.planner': 'planner',
  'launch.roles': 'roles',
  'launch.rundir': 'runs.directory',
  'launch.saved_models': 'runs.saved_models',
  'launch.sites': 'sites',
  'launch.sweeps': 'sweeps',
  'runtime': 'host',
}
_FROM_ISLAND = {
  'island.exchange': ('initial_parameters',),
  'training': (
    'flops', 'frozen', 'gradient_limit', 'inner_optimizer', 'microbatches',
    'model_evaluation', 'optimizer_state', 'options', 'placed_model',
    'profiling', 'running_statistics', 'scheduled_optimizer', 'sharding',
    'skipping', 'starting', 'topologies', 'train_state', 'train_step',
    'trainer', 'utilization', 'validation',
  ),
}  # fmt: skip
# The modules that have moved on their own.
_MODULES = {
  'island.multihost.follower': 'island.follower',
  'island.multihost.local_shards': 'training.local_shards',
  'launch.commands.sweep': 'sweeps.sweep',
  'launch.in_process.rigid_job': 'runtimes.virtual.rigid_job',
  'launch.in_process.running': 'runtimes.running',
  'launch.in_process.virtual_conditions': 'runtimes.virtual.conditions',
  'launch.rundir.loading': 'runs.loading',
  **{f'island.{x}': f'{k}.{x}' for k, y in _FROM_ISLAND.items() for x in y},
}

_AFTER_0_8 = _MODULES | _PACKAGES


def _translated(module: str) -> str:
  """Replaces the longest prefix of a dotted path that has moved."""
  if module in _AFTER_0_8 or '.' not in module:
    return _AFTER_0_8.get(module, module)
  package, _, name = module.rpartition('.')
  return f'{_translated(package)}.{name}'


def present_path(value: object) -> object:
  """Returns a stored value, with today's module if it is a `module:attribute`."""
  if not is_path(value) or not str(value).startswith(_PREFIX):
    return value
  module, _, attribute = str(value).removeprefix(_PREFIX).partition(':')
  return f'{_PREFIX}{_translated(module)}:{attribute}'
