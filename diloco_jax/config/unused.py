"""Finds settings that the runtime or other settings keep from taking effect.

Each setting declares its `runtimes` and what it `needs`. An unused setting of the
inner optimizer is an error, and any other gets a warning.
"""

from collections.abc import Iterable, Mapping

from diloco_jax.config import schema
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options as data_options
from diloco_jax.errors import Problem
from diloco_jax.host.fs import locations
from diloco_jax.options import Value
from diloco_jax.options import is_path
from diloco_jax.protocol import settings

# These act on every task. The rest of `model` and `data` is the task's to read.
APPLIED = (
  'data.batch',
  'data.workers',
  'data.stall_s',
  'data.first_shards',
  'data.epochs',
  'data.skip_unusable',
  'data.skip_steps',
)
# The setting that may name the user's function for each section.
_READERS = {
  'data': 'task',
  'inner': 'inner.optimizer',
  'model': 'task',
  'outer': 'outer.rule',
}


def changed(run: RunConfig) -> list[str]:
  """Returns the paths of the settings that the user has changed."""
  flat = schema.to_flat(run)
  return [
    path
    for path, x in schema.declarations(run.task).items()
    if (path in run.given if x.default is None else flat[path] != x.default)
  ]


def warning(paths: Iterable[str], reason: str) -> list[str]:
  """Returns one warning about the given settings, or none if there are none."""
  names = list(paths)
  verb = 'has' if len(names) == 1 else 'have'
  return [f'{", ".join(names)} {verb} no effect {reason}.'] if names else []


def _holds(condition: str, flat: Mapping[str, Value]) -> bool:
  """Evaluates `path`, `path=value` or `path!=value`."""
  path, equals, wanted = condition.partition('=')
  is_negated, path = path.endswith('!'), path.removesuffix('!')
  if path in str(flat['launch.unequal']):
    return True  # It may hold for some island.
  if not equals:
    return bool(flat[path])
  return (str(flat[path]).lower() == wanted) != is_negated


def _unmet(path: str, flat: Mapping[str, Value]) -> str:
  """Returns what a setting needs, if that does not hold."""
  needs = schema.declarations(str(flat['task']))[path].needs
  reader = _READERS.get(path.partition('.')[0])
  if reader and is_path(flat[reader]) and path not in APPLIED:
    return ''  # The user's function may read any setting of its section.
  is_met = all(any(_holds(x, flat) for x in n.split(' or ')) for n in needs)
  return '' if is_met else ', and '.join(needs)


def check(flat: Mapping[str, Value]) -> list[Problem]:
  """Returns a problem for each inner setting that cannot take effect."""
  problems = []
  for path, x in schema.declarations(str(flat['task'])).items():
    default = x.fallback if x.default is None else x.default
    if path == 'inner.total_steps':
      default = flat['steps']
    is_changed = path.startswith('inner.') and flat[path] != default
    if is_changed and (needs := _unmet(path, flat)):
      fix = f'without that it has no effect, so leave it at {default}'
      problems.append(Problem(path, str(flat[path]), needs, fix))
  return problems


def _undeclared(run: RunConfig) -> dict[str, str]:
  """Returns the unmet needs that depend on more than other settings' values."""
  sync, data, needs = run.sync, run.data, {}
  waits_for_all = sync.quorum in (0, run.island_count)
  if sync.mode == settings.LOCK_STEP and not waits_for_all:
    needs['sync.quorum'] = (
      'sync.block=false; each round waits for all live islands'
    )
  for name in ('grace_gamma', 'grace_steps_min', 'grace_steps_max'):
    if getattr(sync, name) and sync.mode != settings.FREE:
      needs[f'sync.{name}'] = 'sync.block=false and sync.round_members=all'
  if run.metrics.eval_every_s and run.metrics.eval_every_steps:
    needs['metrics.eval_every_s'] = 'metrics.eval_every_steps=0'
  is_known = not is_path(run.task) and 'data.path' not in run.launch.unequal
  if is_known and isinstance(data, data_options.DataOptions):
    own = [x.options for x in data_options.sources(data)]
    if not any(locations.is_url(p) for x in own for p in (x.path, x.eval_path)):
      needs['data.cache_gib'] = 'data in an object store'
  return needs


def _clamped(run: RunConfig) -> list[str]:
  """Returns a warning for each given value that the protocol limits."""
  sync = run.sync
  if sync.mode != settings.FREE:
    return []
  lines = []
  is_fixed = 'sync.overlap' in run.given and not sync.adaptive_overlap
  if is_fixed and not sync.overlap:
    lines.append(
      'sync.overlap=0 acts as 1, because islands wait for their merges only '
      'with sync.block=true.'
    )
  is_capped = sync.grace_steps_min > sync.grace_steps_max
  if (
    'sync.grace_steps_min' in run.given
    and is_capped
    and not sync.adaptive_grace
  ):
    lines.append(
      f'sync.grace_steps_min={sync.grace_steps_min:g} is lowered to '
      f'sync.grace_steps_max={sync.grace_steps_max:g}.'
    )
  return lines


def warnings(run: RunConfig) -> list[str]:
  """Returns a warning for each group of settings that cannot take effect."""
  flat, undeclared = schema.to_flat(run), _undeclared(run)
  groups: dict[str, list[str]] = {}
  declared = schema.declarations(run.task)
  unapplied = []
  for path in changed(run):
    if run.branch_from and path in ('sync.data_shards', 'sync.spare_islands'):
      continue  # A branch records those of its parent.
    if not declared[path].acts_on(run.launch.runtime):
      if flat[path] != declared[path].everywhere:
        unapplied.append(path)
    elif needs := undeclared.get(path) or _unmet(path, flat):
      groups.setdefault(needs, []).append(path)
  first = warning(unapplied, f'with launch.runtime={run.launch.runtime}')
  if not run.is_one_program:
    first += _clamped(run)
  return first + [
    line
    for needs, paths in groups.items()
    for line in warning(paths, f'without {needs}')
  ]
