"""Converts a stored configuration to today's settings, and keeps its hash.

Checkpoints and event logs name their run by its configuration hash. A setting at its
value in `ADDED` stays out of that hash, and a retired setting enters it with the value
that `Migrated` has recorded. The hash of a stored run therefore never changes.
"""

from collections.abc import Collection, Mapping
import dataclasses

from diloco_jax.migrations import modules
from diloco_jax.options import Value
from diloco_jax.options import setting

# The settings that version 0.1.0 lacked. A stored run without one has this value, so
# no entry may ever change.
ADDED: Mapping[str, Value] = {
  'model.kv_heads': 0, 'model.head_size': 0, 'model.mlp_size': 0,
  'model.norm_eps': 1e-06, 'model.embedding_scale': 0.0,
  'model.qkv_bias': False, 'model.output_bias': False, 'model.rope_factor': 1.0,
  'model.rope_low_freq_factor': 1.0, 'model.rope_high_freq_factor': 4.0,
  'model.rope_original_length': 8192, 'model.nope_interval': 0,
  'model.gemma_layers': False, 'model.window': 0, 'model.global_interval': 0,
  'model.window_rope_theta': 0.0, 'model.rope_linear_factor': 1.0,
  'model.query_size': 0.0, 'model.init_std': 0.0, 'model.attention': 'auto',
  'model.splash_block': 512, 'model.remat_policy': 'input',
  'model.loss_chunk': 0, 'data.mixture': '', 'data.eval_path': '',
  'data.field': '', 'data.split': '', 'data.limit': 0, 'data.token_dtype': '',
  'data.cache_dir': '', 'data.cache_gib': 16.0, 'data.reader': 1,
  'data.first_shards': 0, 'data.skip_steps': 0, 'data.mask_documents': False,
  'data.end_token': -1, 'data.chat_template': '', 'data.skip_unusable': True,
  'data.epochs': 0.0, 'inner.muon_lr': 0.02, 'inner.muon_momentum': 0.95,
  'inner.muon_bf16': False, 'inner.lr_reason': '', 'inner.schedule': 'cosine',
  'inner.decay_fraction': 0.2, 'inner.warmup_lr_ratio': 0.0,
  'inner.decay_all': False, 'inner.relative_state': False,
  'inner.fixed_references': False, 'sync.split': False,
  'sync.adaptive_overlap': False, 'sync.adaptive_grace': False,
  'sync.adaptive_timeouts': False, 'sync.reconnect_s': 0.0,
  'sync.stop': 'rounds', 'sync.preemptible': False, 'sync.data_shards': 0,
  'sync.spare_islands': 0, 'sync.topk': 128, 'sync.error_decay': 1.0,
  'sync.island_rule': '', 'sync.revision': 0, 'sync.guards': True,
  'sync.tensors': 'legacy', 'sync.pace': 'majority', 'sync.setup_period': 0,
  'mesh.peak_tflops': 0.0, 'launch.latency_ms': 0.0,
  'launch.bandwidth_mbps': 0.0, 'launch.uplink_mbps': 0.0,
  'launch.syncer_mbps': 0.0, 'launch.all_reduce': 'f32',
  'launch.island_checkpoints': True, 'launch.transport.proxy': '',
  'launch.transport.tls': True,
  'checkpoint.wall_every_s': 600.0, 'checkpoint.keep_every': 0,
  'checkpoint.keep_unverified': False, 'checkpoint.code_version': '',
  'checkpoint.time_share': 0.0, 'checkpoint.first_hash': '',
  'checkpoint.frozen_digest': '', 'checkpoint.base_model': '',
  'checkpoint.branch_point': '', 'metrics.eval_every_steps': 0,
  'metrics.brief': False, 'metrics.wandb_project': '', 'metrics.callback': '',
  'metrics.tape_segment_mb': 0.0, 'metrics.tape_replay_mb': 256.0,
  'metrics.eval_time_share': 0.0, 'metrics.final_eval_tokens': 0,
  'metrics.eval_on': 'auto', 'init_from': '', 'branch_from': '', 'lora.rank': 0,
  'lora.alpha': 0.0, 'lora.targets': 'all', 'lora.base_dtype': 'auto',
  'lora.tokens': 'auto', 'lora.adapter': '', 'method': '',
  'method_overrides': '', 'chaos_speedup': 0.0, 'sync.upload_filter': '',
  'inner.shared_noise': False, 'first_islands': 0, 'launch.stand_in_for': '',
  'inner.fp8': False,
}  # fmt: skip

# The last value of `sync.revision` in each of these versions.
_VERSION_0_1, _VERSION_0_2, _VERSION_0_3 = 0, 1, 2
_VERSION_0_7, _VERSION_0_8, _VERSION_0_10 = 6, 7, 9
# The retired settings, each of which is a field of `Migrated`.
RETIRED = (
  'sync.revision',
  'sync.preemptible',
  'sync.adaptive_timeouts',
  'inner.fixed_references',
)
# Up to version 0.11, these defaults were constants, so any other value was chosen.
_CONSTANTS = {'inner.lr': 6e-3, 'inner.muon_lr': 0.02, 'inner.muon_bf16': False}
UNDIVIDED_RUNS = 'a run that began before version 0.4'  # See `divides_data`.
FIRST_TENSORS = 'legacy'  # The value of `sync.tensors` up to version 0.2.

# The values that shipped configs had up to a version, and those that they have now.
_SHIPPED: Mapping[int, tuple[tuple[str, Value, Value], ...]] = {
  _VERSION_0_1: (
    ('outer.lr', None, 0.7), ('outer.momentum', None, 0.9),
    ('inner.rewarm', 0, 100), ('sync.overlap', 2, None),
    ('metrics.final_eval_tokens', None, 65_536),
    ('metrics.final_eval_tokens', None, 1024),
  ),
  _VERSION_0_2: (
    ('sync.fragments', None, 12), ('sync.fragments', None, 8),
    ('sync.period', None, 72), ('sync.period', 24, 12),
    ('sync.upload', 'f32', 'int4'), ('sync.download', 'f32', 'int4'),
    ('inner.muon_lr', 0.04, 0.036), ('inner.lr', 0.012, 0.03),
    ('inner.min_lr_ratio', 0.1, 0.0), ('inner.weight_decay', 0.1, 0.05),
    ('outer.momentum', 0.5, 0.6),
  ),
}  # fmt: skip
SHIPPED_PATHS = {path for x in _SHIPPED.values() for path, _, _ in x}
RENAMED_CONFIGS = {
  'muloco': 'muon_int4',
  'isoloco': 'isotropic_merge',
  'sparseloco': 'topk_messages',
}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Migrated:
  """What a run keeps from the release that began it. A new run has the defaults."""

  divides_data: bool = setting(
    True,
    "Whether each declared data set has its own shards. If not, the run's positions"
    ' refer to one shard for each island index.',
  )
  has_worker_shards: bool = setting(
    True,
    "Whether data-parallel workers read the islands' shards. If not, the run's"
    ' position refers to one shard of whole batches.',
  )
  repeats_workers: bool = setting(
    True,
    'Whether data-parallel workers with equal batches each read them. If not, the'
    " run's position refers to one stream of whole batches that they share.",
  )
  data_shards: int = setting(0, 'The fewest data shards that the run has.')
  fixed_references: bool = setting(
    True,
    "Whether the reference weights in the run's optimizer states are the initial"
    ' parameters. If not, they were stored as offsets that followed the merges.',
  )
  loads_model_state: bool = setting(
    True,
    'Whether `init_from` has supplied the model state beside the parameters.',
  )
  indexes_names: bool = setting(
    True,
    'Whether each machine of a trace has its own island index if there are enough. If'
    " not, the run's checkpoints refer to indices that later machines have reused.",
  )
  samples_rows: bool = setting(
    True,
    'Whether a capped evaluation of built-in data selects rows. If not, the held-out'
    ' losses so far are those of whole batches.',
  )
  runs_as_written: bool = setting(
    True,
    'Whether noise that all islands share, and rebasing with a rule that only sends,'
    ' must be chosen. If not, the run began without that choice.',
  )
  keeps_token_budget: bool = setting(
    True,
    'Whether the schedule has followed `sync.token_budget`, if the run has one. If not,'
    ' its learning rate has decayed only with `steps`.',
  )
  fills_parts: bool = setting(
    True,
    'Whether a new machine of a trace takes a vacant part of an upload filter. If not,'
    " the run's checkpoints refer to indices that were chosen regardless of the filter.",
  )
  revision: int = setting(_VERSION_0_10, 'Part of the configuration hash.')
  preemptible: bool = setting(True, 'Part of the configuration hash.')
  adaptive_timeouts: bool = setting(True, 'Part of the configuration hash.')

  @property
  def had_other_rules(self) -> bool:
    """Whether the run began under rules that give other results than today's."""
    # Only an earlier release's run keeps more. Its sweep keeps its sample too.
    kept = dataclasses.replace(self, samples_rows=True, runs_as_written=True)
    return kept != self.of_branch()

  @property
  def unchosen_by_method(self) -> tuple[str, ...]:
    """The settings that a method fills in today, but did not when the run began."""
    return ('sync.pace',) if self.revision <= _VERSION_0_8 else ()

  @property
  def reassigned_machines(self) -> bool:
    """Whether a trace's peak decided `sync.islands_max`, and not its machines."""
    return self.revision <= _VERSION_0_8

  def of_branch(self) -> 'Migrated':
    """Returns what a new branch keeps, so that it continues the run's data."""
    return Migrated(
      divides_data=self.divides_data, loads_model_state=self.loads_model_state
    )


def _field(path: str) -> str:
  return path.partition('.')[2]


def upgraded(
  stored: Mapping[str, object], known: Collection[str], stored_hash: str = ''
) -> dict[str, object]:
  """Returns stored settings as today's release would have written them.

  Args:
    stored: The settings by their dotted paths, and the list `given`.
    known: The paths of the settings that the run's task has today.
    stored_hash: The configuration hash that was stored with them, if any.

  Raises:
    TypeError: A value has the wrong type.
  """
  wanted = (x for x in ADDED if x in known or x in RETIRED)
  flat = {x: ADDED[x] for x in wanted} | dict(stored)
  retired = {_field(x): flat.pop(x) for x in RETIRED}
  if 'migrated.revision' not in flat:
    flat |= _of_retired(flat, retired)
  flat.setdefault('migrated.samples_rows', False)
  flat.setdefault('migrated.runs_as_written', False)
  flat.setdefault('migrated.keeps_token_budget', not _ignored_budget(flat))
  has_parts = flat.get('sync.upload_filter') and flat.get('chaos_speedup')
  flat.setdefault('migrated.fills_parts', not has_parts)
  given = flat.get('given', [])
  if 'inner.lr_reason' not in stored and isinstance(given, list):
    chosen = (k for k, x in _CONSTANTS.items() if flat.get(k, x) != x)
    flat['given'] = sorted({*given, *chosen})
  moved = {k: modules.present_path(x) for k, x in flat.items() if k in known}
  if flat.get('model.attention') == 'triton':  # JAX no longer has this kernel.
    moved['model.attention'] = 'auto'
  if any(x != flat[k] for k, x in moved.items()):
    # The run continues as if a resume had changed these settings.
    first_hash = flat['checkpoint.first_hash'] or stored_hash
    flat |= moved | {'checkpoint.first_hash': first_hash}
  return flat


def _ignored_budget(flat: Mapping[str, object]) -> bool:
  """Returns whether a run of version 0.12 or earlier did not decay with its tokens."""
  given = flat.get('given')
  has_own_length = isinstance(given, list) and 'inner.total_steps' in given
  if flat.get('sync.token_budget', -1) == -1 or has_own_length:
    return False
  is_free = (
    not flat.get('sync.block') and flat.get('sync.round_members') != 'each'
  )
  was_told = is_free and (
    flat.get('sync.adopt') == 'rebase' or flat.get('sync.pace') == 'quorum'
  )
  is_on_trace = flat.get('chaos') and flat.get('chaos_speedup')
  return not (was_told or (is_on_trace and not is_free))


def _of_retired(
  flat: Mapping[str, object], retired: Mapping[str, object]
) -> dict[str, object]:
  """Returns the section `migrated`, and the settings that the user has chosen."""
  revision, given = retired['revision'], flat.get('given', [])
  if not isinstance(revision, int) or not isinstance(given, list):
    raise TypeError('sync.revision or given')
  is_parallel = flat.get('preset') == 'data_parallel'
  has_spare_shards = is_parallel and revision <= _VERSION_0_7
  migrated = {
    **retired,
    'divides_data': revision > _VERSION_0_3,
    'has_worker_shards': revision > _VERSION_0_8 or not is_parallel,
    'repeats_workers': not is_parallel,
    'loads_model_state': False,
    'indexes_names': False,
    'data_shards': flat['sync.islands_max'] if has_spare_shards else 0,
  }
  not_chosen = {*RETIRED, 'data.reader'}
  if flat['sync.tensors'] == FIRST_TENSORS:
    not_chosen.add('sync.tensors')
  if revision <= _VERSION_0_2 and flat.get('data.skip_unusable'):
    not_chosen.add('data.skip_unusable')  # A later run of a sweep inherited it.
  section = {f'migrated.{name}': x for name, x in migrated.items()}
  return section | {'given': [x for x in given if x not in not_chosen]}


def hashed(
  settings: Mapping[str, object], migrated: Migrated
) -> dict[str, object]:
  """Returns what enters the configuration hash, given today's hashed settings."""
  retired = {x: getattr(migrated, _field(x)) for x in RETIRED}
  return {
    path: value
    for path, value in {**settings, **retired}.items()
    if path not in ADDED or value != ADDED[path]
  }


def as_shipped_then(
  shipped: Mapping[str, object],
  stored: Mapping[str, object],
  migrated: Migrated,
) -> dict[str, Value]:
  """Returns the earlier values of a shipped config with which a run began.

  Args:
    shipped: The config's values that the user has not changed, by their paths.
    stored: The run's settings, with None for those that were filled in.
    migrated: Its record.
  """
  return {
    path: earlier
    for version, changes in _SHIPPED.items()
    for path, earlier, present in changes
    # A later run also lacks a value if that did not fit its model.
    if migrated.revision <= version or earlier is None
    if path in shipped and (shipped[path], stored[path]) == (present, earlier)
  }
