"""Whether a run may begin, or go on, in a folder."""

from collections.abc import Iterable
import dataclasses
import json
import pathlib
import shlex

from diloco_jax.config import data as data_config
from diloco_jax.config import model_record
from diloco_jax.config import one_program
from diloco_jax.config import parent
from diloco_jax.config import pretrained
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import validation
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.options import DataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.migrations import script_folders
from diloco_jax.run_dir import RunDir

# These concern only the comparison of a stored result with a call.
DECLARATIONS = 'checkpoint.keep_unverified', 'checkpoint.code_version'
# A resume fills these in, so they are not reported as the user's changes.
BOOKKEEPING = (
  *DECLARATIONS,
  'sync.data_shards',
  'sync.spare_islands',
  'data.first_shards',
  'checkpoint.first_hash',
  'checkpoint.frozen_digest',
  'checkpoint.base_model',
  'checkpoint.branch_point',
  'lora.tokens',
  'inner.lr_reason',
  'first_islands',
)
# At 0, the optimizer has another state, which a checkpoint would not fit.
_SWITCHES = ('inner.clip', 'outer.momentum')


def check_folder(workdir: pathlib.Path) -> None:
  """Raises UserError where this is no folder for a run, of whatever kind."""
  for path in (workdir, *workdir.parents):
    if path.exists() and not path.is_dir():
      raise UserError(
        [
          Problem(
            f'--workdir={workdir}',
            f'{path} is a file',
            'a folder, new or empty',
            'name another one',
          )
        ]
      )


def resumed(run: RunConfig, workdir: pathlib.Path) -> RunConfig:
  """Returns `run` with the defaults that the run in `workdir` has recorded.

  Defaults change between releases, and a run keeps those that it began with.
  Values that the user has set, then or now, are left for `check_workdir`.
  """
  try:
    there = serialization.load(workdir)
  except (UserError, OSError):
    return run
  return continued(run, there)


def continued(run: RunConfig, there: RunConfig) -> RunConfig:
  """Like `resumed`, given the configuration that the run has had so far."""
  if there.preset != run.preset or there.task != run.task:
    return run
  run = with_recorded(run, there)
  recorded = schema.to_flat(there)
  given = {*run.given, *there.given, 'inner.total_steps'}
  defaults = {
    path: value
    for path, value in recorded.items()
    if path in schema.GIVEN_PATHS
    and path not in given
    and schema.is_hashed(path)
  }
  if not run.method and defaults.keys() >= {'inner.lr', 'inner.muon_lr'}:
    defaults['inner.lr_reason'] = there.inner.lr_reason
  flat = schema.to_flat(run) | defaults | _data_shards(run, there)
  is_resized = run.islands != there.islands
  flat['first_islands'] = there.first_islands or there.islands * is_resized
  flat['checkpoint.first_hash'] = there.checkpoint.first_hash
  flat['checkpoint.frozen_digest'] = there.checkpoint.frozen_digest
  flat['checkpoint.base_model'] = there.checkpoint.base_model
  flat['checkpoint.branch_point'] = there.checkpoint.branch_point
  if run.lora.tokens == 'auto':
    flat['lora.tokens'] = there.lora.tokens
  run = serialization.build(schema.unflatten(flat), run.given)
  is_changed = is_resized or schema.differing_keys(run, there)
  if there.checkpoint.first_hash or not is_changed:
    return run
  flat['checkpoint.first_hash'] = schema.config_hash(there)
  return serialization.build(schema.unflatten(flat), run.given)


def with_recorded(run: RunConfig, there: RunConfig) -> RunConfig:
  """Returns `run` with the values that only a stored run can have."""
  data = run.data
  if isinstance(data, DataOptions) and isinstance(there.data, DataOptions):
    data = dataclasses.replace(data, reader=there.data.reader)
  return dataclasses.replace(run, data=data, migrated=there.migrated)


def as_branch(run: RunConfig) -> RunConfig:
  """Returns a new branch's configuration with the data shards of its parent."""
  there = serialization.load(parent.Parent.of(run.branch_from).folder())
  flat = schema.to_flat(with_recorded(run, there)) | _data_shards(run, there)
  flat['checkpoint.branch_point'] = ''
  branch = serialization.build(schema.unflatten(flat), run.given)
  return dataclasses.replace(branch, migrated=there.migrated.of_branch())


def _data_shards(run: RunConfig, there: RunConfig) -> dict[str, int]:
  """Keeps every data shard, and the sample order if shards are added."""
  lanes = max(run.lanes, there.lanes)
  is_changed = {run.places, run.lanes} != {
    there.lanes
  } or there.sync.data_shards
  grown_from = there.lanes if lanes > there.lanes else 0
  return {
    'sync.data_shards': lanes if is_changed else 0,
    'sync.spare_islands': max(run.sync.spare_islands, there.sync.spare_islands),
    'data.first_shards': there.data.first_shards or grown_from,
  }


def _refused_keys(run: RunConfig, there: RunConfig) -> tuple[str, ...]:
  mine, theirs = schema.to_flat(run), schema.to_flat(there)
  return tuple(
    key
    for key in schema.differing_keys(run, there)
    if schema.is_fixed(key)
    or (key in _SWITCHES and bool(mine[key]) != bool(theirs[key]))
  )


def _fixed_by_runtime(run: RunConfig, there: RunConfig) -> list[str]:
  if run.is_one_program != there.is_one_program:
    return ['launch.runtime']
  mine, theirs = schema.to_flat(run), schema.to_flat(there)
  return [
    x for x in one_program.FIXED if run.is_one_program and mine[x] != theirs[x]
  ]


def check_workdir(run: RunConfig, workdir: pathlib.Path) -> None:
  """Raises UserError where this run cannot begin or go on in this folder."""
  check_folder(workdir)
  if RunDir(workdir).joined.exists():
    fix = 'name another one, and pass this one as --config.init_from'
    got = "an island's folder"
    raise UserError([Problem(f'--workdir={workdir}', got, '', fix)])
  if not RunDir(workdir).config.exists():
    if not (run.branch_from and RunDir(workdir).branch.exists()):
      _check_is_free(workdir)  # Otherwise, the branch repeats its start.
    return
  fix = 'name another folder, or set these keys as they are there'
  try:
    there = serialization.load(workdir)
  except (UserError, OSError):
    got = 'a run whose config.json this version cannot read'
  else:
    run = resumed(run, workdir)
    data_config.check(run.data)  # The run may have an older reader.
    if problems := validation.check_milestones(schema.to_flat(run)):
      raise UserError(problems)  # Data parallelism keeps its period.
    keys = _refused_keys(run, there)
    if 'data.tokenizer' in keys:
      names = (getattr(x.data, 'tokenizer', '') for x in (there, run))
      if model_record.can_name_tokenizer(workdir, *names):
        keys = tuple(x for x in keys if x != 'data.tokenizer')
    if RunDir(workdir).syncer_tape.exists():
      keys += tuple(x for x in _fixed_by_runtime(run, there) if x not in keys)
    if not keys:
      return
    got = _compared(run, there, keys)
    if RunDir(workdir).syncer_tape.exists() and all(map(_can_branch, keys)):
      fix += f'; to continue with them, add {branch_flags(workdir)}'
  raise UserError(
    [
      Problem(
        f'--workdir={workdir}',
        got,
        'an empty folder, or this run, which then goes on',
        fix,
      )
    ]
  )


def _can_branch(path: str) -> bool:
  if path.startswith('model.'):
    name = path.removeprefix('model.')
    return name in (*pretrained.NOT_INHERITED, *pretrained.OVERRIDABLE)
  return not parent.is_kept(path) and path not in ('task', 'branch_from')


def branch_flags(workdir: pathlib.Path, step: int | None = None) -> str:
  """Returns the flags that make a run's command start a branch of it."""
  from diloco_jax.bucket import staging as bucket_staging

  name = bucket_staging.location(workdir)
  source = shlex.quote(str(parent.Parent(name, step)))
  return (
    f'--workdir={shlex.quote(f"{name}-branch")} --config.branch_from={source}'
  )


def _check_is_free(workdir: pathlib.Path) -> None:
  """Raises UserError where a new run would write over what is there.

  Empty folders are what a start that failed leaves behind.
  """
  if script_folders.checkpoints(RunDir(workdir)):
    got = 'Orbax checkpoints without a run directory'
    fix = 'if experiments/one_program.py wrote them, it also resumes them'
    raise UserError([Problem(f'--workdir={workdir}', got, '', fix)])
  taken = [x.name for x in RunDir(workdir).outputs() if _holds_files(x)]
  if taken:
    raise UserError(
      [
        Problem(
          f'--workdir={workdir}',
          f'{", ".join(taken)} without a run ({serialization.FILE_NAME})',
          'an empty folder, or a run, which then goes on',
          'name another folder, or move them away',
        )
      ]
    )


def _holds_files(path: pathlib.Path) -> bool:
  if not path.is_dir():
    return path.exists()
  return any(not x.is_dir() for x in path.rglob('*'))


def listed(run: RunConfig, there: RunConfig, keys: Iterable[str]) -> str:
  """Returns the stored and the present value of each of these settings."""
  mine, theirs = schema.to_flat(run), schema.to_flat(there)
  return ', '.join(
    f'{key} ({json.dumps(theirs.get(key))} there,'
    f' {json.dumps(mine.get(key))} here)'
    for key in keys
  )


def _compared(run: RunConfig, there: RunConfig, keys: tuple[str, ...]) -> str:
  if run.task != there.task:
    return f'a run of the task {there.task}, not {run.task}'
  more = f' and {len(keys) - 8} more' if len(keys) > 8 else ''
  return f'a run of another configuration: {listed(run, there, keys[:8])}{more}'
