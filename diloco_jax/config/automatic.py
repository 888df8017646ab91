"""Defaults that adapt to the run unless the user has fixed a value."""

from diloco_jax.config import presets
from diloco_jax.config import schema
from diloco_jax.errors import Problem
from diloco_jax.options import Value


def fill_in(
  flat: dict[str, Value], given: dict[str, Value], task: str
) -> list[Problem]:
  """Fills in the automatic settings in place, after the preset's.

  Args:
    flat: Every setting by its dotted path.
    given: The preset settings that the user has set. The automatic settings
      that the user has set are added to it.
    task: The task whose settings `flat` holds.

  Returns:
    A problem for each setting that cannot take effect.
  """
  paths = (set(schema.GIVEN_PATHS) & set(flat)) - set(presets.PRESET_PATHS)
  given.update({path: flat[path] for path in paths if flat[path] is not None})
  waits = bool(flat['sync.block']) or flat['sync.round_members'] == 'each'

  def share(interval: str) -> float:
    return 0.0 if interval in given else schema.TIME_SHARE

  defaults = {path: x.fallback for path, x in schema.declarations(task).items()}
  defaults |= {
    'inner.total_steps': flat['steps'],
    'sync.adaptive_overlap': not waits and 'sync.overlap' not in given,
    'sync.adaptive_grace': not waits and 'sync.grace_steps_max' not in given,
    'checkpoint.time_share': share('checkpoint.every_s'),
    'metrics.eval_time_share': share('metrics.eval_every_s'),
  }
  flat.update({path: given.get(path, defaults[path]) for path in paths})

  problems = [
    Problem(
      path,
      'true',
      'false with sync.block=true or sync.round_members=each',
      'islands that wait for their merges do so at fixed steps',
    )
    for path in ('sync.adaptive_overlap', 'sync.adaptive_grace')
    if waits and flat[path]
  ]
  if flat['sync.adaptive_grace'] and 'sync.grace_steps_max' in given:
    problems.append(
      Problem(
        'sync.grace_steps_max',
        str(flat['sync.grace_steps_max']),
        'no value with sync.adaptive_grace=true, which sets its own limit',
        'drop one of the two settings',
      )
    )
  problems += [
    Problem(
      path,
      str(flat[path]),
      f'0 with {interval}=0, which turns it off',
      f'drop {path} or set {interval} to the shortest interval',
    )
    for path, interval in (
      ('checkpoint.time_share', 'checkpoint.every_s'),
      ('metrics.eval_time_share', 'metrics.eval_every_s'),
    )
    if flat[path] and not flat[interval]
  ]
  return problems
