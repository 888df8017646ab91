"""Defaults that adapt to the run unless the user has fixed a value."""

from diloco_jax.config.history import Value
from diloco_jax.errors import Problem

TIME_SHARE = 0.05

# These are placeholders in a ConfigDict, so that a default can be told from a
# value that the user has set.
PATHS = (
  'sync.split',
  'sync.adaptive_overlap',
  'sync.adaptive_grace',
  'sync.stop',
  'checkpoint.every_s',
  'checkpoint.time_share',
  'metrics.eval_every_s',
  'metrics.eval_time_share',
  'metrics.final_eval_tokens',
)


def fill_in(flat: dict[str, Value], given: dict[str, Value]) -> list[Problem]:
  """Fills in the automatic settings in place, after the preset's.

  Args:
    flat: Every setting by its dotted path.
    given: The preset settings that the user has set. The automatic settings
      that the user has set are added to it.

  Returns:
    A problem for each setting that cannot take effect.
  """
  given.update({path: flat[path] for path in PATHS if flat[path] is not None})
  waits = bool(flat['sync.block']) or flat['sync.round_members'] == 'each'

  def share(interval: str) -> float:
    return 0.0 if interval in given else TIME_SHARE

  defaults: dict[str, Value] = {
    'sync.split': True,
    'sync.adaptive_overlap': not waits and 'sync.overlap' not in given,
    'sync.adaptive_grace': not waits and 'sync.grace_steps_max' not in given,
    'sync.stop': 'steps',
    'checkpoint.every_s': 30.0,
    'checkpoint.time_share': share('checkpoint.every_s'),
    'metrics.eval_every_s': 10.0,
    'metrics.eval_time_share': share('metrics.eval_every_s'),
    'metrics.final_eval_tokens': 1 << 20,
  }
  flat.update({path: given.get(path, defaults[path]) for path in PATHS})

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
