"""Finds settings that other settings keep from taking effect.

Version 0.1.0 accepted these combinations, so they are warnings and not errors.
"""

from collections.abc import Iterable

from diloco_jax.config import schema
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options as data_options
from diloco_jax.fs import locations
from diloco_jax.options import is_path
from diloco_jax.protocol import settings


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


def _data_groups(run: RunConfig) -> list[tuple[tuple[str, ...], bool, str]]:
  """Returns the groups of `warnings` that concern a text corpus."""
  data = run.data
  if not isinstance(data, data_options.DataOptions):
    return []
  if is_path(run.task) or 'data.path' in run.launch.unequal:
    return []  # The sources are not known here.
  own = [x.options for x in data_options.sources(data)]
  paths = [path for x in own for path in (x.path, x.eval_path)]
  return [
    (
      tuple(f'data.{x}' for x in (*data_options.SOURCE_SETTINGS, 'cache_dir')),
      bool(data.path or data.mixture) and data.reader > 1,
      'data.path or data.mixture, and data.reader=2',
    ),
    (
      ('data.cache_gib',),
      any(map(locations.is_url, paths)),
      'data in an object store',
    ),
  ]


def _codec_groups(run: RunConfig) -> list[tuple[tuple[str, ...], bool, str]]:
  """Returns the groups of `warnings` that concern compression."""
  return [
    (
      ('sync.error_feedback',),
      run.sync.upload != 'f32',
      'a lossy codec in sync.upload',
    ),
    (('sync.error_decay',), run.sync.error_feedback, 'sync.error_feedback'),
    (
      ('sync.topk',),
      'topk' in (run.sync.upload, run.sync.download),
      'topk in sync.upload or sync.download',
    ),
  ]


def _sync_groups(run: RunConfig) -> list[tuple[tuple[str, ...], bool, str]]:
  """Returns the groups of `warnings` that concern the protocol's rounds."""
  sync = run.sync
  is_free = sync.mode == settings.FREE
  waits_for_all = sync.quorum in (0, run.island_count)
  graces = ('grace_gamma', 'grace_steps_min', 'grace_steps_max')
  return [
    (
      ('sync.overlap',),
      not sync.adaptive_overlap,
      'sync.adaptive_overlap=false',
    ),
    (
      ('sync.quorum',),
      sync.mode != settings.LOCK_STEP or waits_for_all,
      'sync.block=false; each round waits for all live islands',
    ),
    (
      tuple(f'sync.{x}' for x in graces if getattr(sync, x)),
      is_free,
      'sync.block=false and sync.round_members=all',
    ),
  ]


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
  outer, custom = run.outer, is_path(run.outer.rule)
  # The settings, whether they take effect, and what they need.
  groups = (
    (
      ('outer.buffer', 'outer.share'),
      custom or outer.rule == 'delayed_nesterov',
      'outer.rule=delayed_nesterov',
    ),
    (
      ('outer.restart_every',),
      custom or outer.rule == 'adam' or outer.momentum > 0,
      'outer.momentum',
    ),
    *_codec_groups(run),
    (
      ('model.experts_used', 'model.capacity', 'model.balance'),
      is_path(run.task) or getattr(run.model, 'experts', 0) > 0,
      'model.experts',
    ),
    (
      ('model.remat_policy',),
      is_path(run.task)
      or getattr(run.model, 'remat', False)
      or 'model.remat=' in run.launch.unequal,
      'model.remat',
    ),
    (
      ('lora.alpha', 'lora.targets', 'lora.base_dtype'),
      run.lora.rank > 0,
      'lora.rank',
    ),
    (
      ('data.end_token',),
      is_path(run.task) or getattr(run.data, 'mask_documents', False),
      'data.mask_documents',
    ),
    (
      ('data.stall_s',),
      run.data.workers > 0 or 'data.workers' in run.launch.unequal,
      'data.workers',
    ),
    (
      ('metrics.profile_island',),
      bool(run.metrics.profile_steps),
      'metrics.profile_steps',
    ),
    (
      tuple(f'launch.ray_{x}' for x in ('address', 'cpus', 'gpus', 'wait_s')),
      run.launch.runtime == 'ray',
      'launch.runtime=ray',
    ),
    (
      ('launch.latency_ms', 'launch.bandwidth_mbps'),
      run.launch.runtime == 'virtual',
      'launch.runtime=virtual',
    ),
  )
  given = changed(run)
  return _clamped(run) + [
    line
    for paths, used, needs in (*groups, *_sync_groups(run), *_data_groups(run))
    if not used
    for line in warning((x for x in paths if x in given), f'without {needs}')
  ]
