"""Downloads a run, or what a command needs of it, into a local directory."""

from collections.abc import Callable, Mapping
import contextlib
import enum
import hashlib
import pathlib
import re

from diloco_jax.bucket import archive
from diloco_jax.bucket import blocks
from diloco_jax.bucket import capture
from diloco_jax.bucket import manifest as manifest_lib
from diloco_jax.bucket import store as store_lib
from diloco_jax.bucket.manifest import DamagedError
from diloco_jax.bucket.manifest import Entry
from diloco_jax.bucket.manifest import Manifest
from diloco_jax.bucket.store import Store
from diloco_jax.bucket.store import StoreError
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import folders
from diloco_jax.host.fs import locations
from diloco_jax.migrations.buckets import PRIVATE_KEY
from diloco_jax.run_dir import BEST
from diloco_jax.run_dir import EVALUATOR
from diloco_jax.run_dir import PROGRAM
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs

Sources = Mapping[str, tuple[Store, Entry]]  # By path in the run directory.
_RELATIVE = RunDir()
_OTHER_PART = re.compile(rf'island_[0-9]+|{EVALUATOR}')
_SYNCER_LOG = re.compile(r'(shards/[0-9]+/)?tape/syncer\.')
_ATTEMPTS = 6
_CACHE = str(_RELATIVE.progress)


deferred.fetch = archive.fetch


class Want(enum.Enum):
  """What a reader needs. Each includes the configuration."""

  CONFIG = enum.auto()
  MODEL = enum.auto()  # The newest parameters, or a milestone.
  RECORDS = enum.auto()  # The metrics and the syncers' event logs.
  EVENT_LOGS = enum.auto()  # Those of all participants, with their payloads.
  ALL = enum.auto()
  METRICS = enum.auto()  # Those of the islands and the evaluator.
  # What a branch copies. Milestones are fetched on demand.
  BRANCH = enum.auto()


CONFIG, MODEL, RECORDS, EVENT_LOGS, ALL, METRICS, BRANCH = Want


def _is_below(path: str, *folders: pathlib.Path) -> bool:
  return any(f'{path}/'.startswith(f'{x}/') for x in folders)


def _is_needed(
  path: str, want: Want, step: int | str | None, main: Manifest
) -> bool:
  if path == PRIVATE_KEY:
    return False
  if want is ALL or _is_below(path, _RELATIVE.config, _RELATIVE.provenance):
    return True
  if want is CONFIG:  # The summary tells whether the run is complete.
    return _is_below(path, _RELATIVE.summary)
  if want is BRANCH:
    return _is_needed_by_branch(path, step, main)
  if want is METRICS:
    name = path.removeprefix(f'{_RELATIVE.metrics}/').removesuffix('.jsonl')
    return bool(_OTHER_PART.fullmatch(name))
  if want is MODEL and step is not None:
    kept = _RELATIVE.best if step == BEST else _RELATIVE.milestones / str(step)
    return '/outer_' not in path and _is_below(
      path,
      kept,
      _RELATIVE.frozen,
      _RELATIVE.model_state,
      _RELATIVE.island_state,
    )
  if want is MODEL and RunDir.is_archived(path):
    return False
  if _is_below(
    path, _RELATIVE.progress, _RELATIVE.resumable, _RELATIVE.diverged
  ):
    return want is not MODEL
  if want is MODEL and RunDir.is_sealed(path):
    program = _RELATIVE.checkpoints_of(PROGRAM)
    if '/syncer/' in path or _is_below(path, _RELATIVE.shards, program):
      return not _ended_with_model(main)
    unused = _RELATIVE.checkpoints, _RELATIVE.milestones, _RELATIVE.initial
    return not _is_below(path, *unused, _RELATIVE.best)
  if RunDir.is_sealed(path) or _is_below(path, _RELATIVE.logs):
    return False
  if _RELATIVE.tapes.name in path.split('/'):
    return want is EVENT_LOGS or bool(_SYNCER_LOG.match(path))
  is_metrics = _RELATIVE.metrics.name in path.split('/')
  return path.endswith(('.json', '.jsonl')) and (
    want is RECORDS or not is_metrics
  )


def _is_needed_by_branch(
  path: str, step: int | str | None, main: Manifest
) -> bool:
  if RunDir.is_archived(path):
    return False
  if _is_below(
    path, _RELATIVE.frozen, _RELATIVE.initial, _RELATIVE.island_state
  ):
    return True
  if not RunDir.is_sealed(path):
    return '/' not in path or bool(_SYNCER_LOG.match(path))
  is_milestone = step and str(_RELATIVE.milestone(step, 0)) in main.entries
  is_unused = _is_below(path, _RELATIVE.best) or '/island_' in path
  return not (is_milestone or is_unused)


def _ended_with_model(main: Manifest) -> bool:
  """Returns whether the model is at least as new as every snapshot."""
  model = main.entries.get(str(_RELATIVE.model))
  started = main.entries.get(str(_RELATIVE.started))
  if model is None or started is None:
    return False
  return main.released and model.mtime_ns >= started.mtime_ns


def _grows(path: str) -> bool:
  return path.endswith(('.jsonl', '.log')) or 'tfevents' in path


def synchronize(
  folder: pathlib.Path,
  sources: Sources,
  is_needed: Callable[[str], bool] = lambda path: True,
  *,
  is_reader: bool = False,
) -> set[str]:
  """Removes what is not in `sources`, and downloads what is needed of them.

  Args:
    folder: The local run directory.
    sources: What the store holds.
    is_needed: Selects the paths to download.
    is_reader: Whether to keep the local cache of the history, and outdated logs
      so that only their new lines are downloaded.

  Returns:
    The checkpoints that were skipped with a warning because they are damaged.

  Raises:
    DamagedError: Something else is damaged, or the newest checkpoint and all
      older ones of a participant are.
  """
  folder.mkdir(parents=True, exist_ok=True)
  present = set()
  reused = {}
  for path, item in capture.scan(folder).items():
    is_current = path in sources and item.matches(sources[path][1])
    is_current = is_current and not folders.is_missing(folder / path)
    if is_current or (is_reader and path == _CACHE):
      present.add(path)
    elif is_reader and path in sources and _grows(path):
      reused[path] = item.size
    else:
      blocks.remove(folder / path)
  if odd := [
    x for x in sources if not capture.is_copied(x) and x != PRIVATE_KEY
  ]:
    raise DamagedError(f'the manifest lists {odd[0]!r}, which no run uploads')
  missing = [x for x in sources if x not in present and is_needed(x)]
  size = sum(sources[x][1].size - reused.get(x, 0) for x in missing)
  if size > manifest_lib.BLOCK_BYTES:
    logs.remark('bucket', f'downloading {logs.bytes_text(size)} to {folder}')
  damaged: dict[str, DamagedError] = {}
  # Files come first, because a live run soon replaces their last blocks. After a
  # failure the others still follow, so that little is left for the next attempt.
  for path in sorted(
    missing, key=lambda x: (sources[x][1].is_folder, RunDir.is_archived(x))
  ):
    store, entry = sources[path]
    is_extended = is_reader and _grows(path) and not entry.is_folder
    try:
      (blocks.extend if is_extended else blocks.download)(
        store, entry, folder / path
      )
    except DamagedError as e:
      damaged[path] = e
  for path, error in damaged.items():
    has_other = RunDir.is_checkpoint(path) and any(
      (folder / path).parent.glob('[0-9]*')
    )
    if not has_other and path != _CACHE:
      raise DamagedError(f'{path} cannot be read: {error}')
    logs.tell(logs.WARNING, f'{path} is skipped: {error}')
  return set(damaged)


def check_is_no_plain_copy(store: Store) -> None:
  """Raises UserError if a run directory was copied to the URL file by file."""
  if str(_RELATIVE.config) in store.names():
    got = f'a folder with a {_RELATIVE.config} that was copied there'
    expected = 'a run that was written with this URL as its --workdir'
    fix = 'download the folder and use its local path, or name another URL'
    raise UserError([Problem(store.url, got, expected, fix)])


def _main_manifest(store: Store) -> Manifest:
  main = manifest_lib.newest(store.below(locations.MAIN))
  if main is None or str(_RELATIVE.config) not in main.entries:
    if not store.names():
      store.check_bucket()
    check_is_no_plain_copy(store)
    fix = 'give the --workdir of a run'
    raise UserError([Problem(store.url, 'no run', 'the URL of a run', fix)])
  return main


def _sources(store: Store, main: Manifest) -> Sources:
  """Combines all parts. If two have the same file, the newer one counts."""
  own = store.below(locations.MAIN)
  sources = {path: (own, entry) for path, entry in main.entries.items()}
  for name in filter(_OTHER_PART.fullmatch, store.names()):
    part = store.below(name)
    found = manifest_lib.newest(part)
    for path, entry in found.entries.items() if found else ():
      is_own = name in re.split('[/.]', path)
      is_own |= name == EVALUATOR and _is_below(path, _RELATIVE.best)
      rival = sources.get(path)
      if is_own and (rival is None or entry.mtime_ns > rival[1].mtime_ns):
        sources[path] = part, entry
  return sources


def _check_milestone(url: str, main: Manifest, step: int) -> None:
  paths = [x for x in main.entries if _is_below(x, _RELATIVE.milestones)]
  steps = {x.split('/')[1] for x in paths if RunDir.is_sealed(x)}
  steps = set(filter(str.isdecimal, steps))
  if steps and str(step) not in steps:
    expected = f'one of the kept steps: {", ".join(sorted(steps, key=int))}'
    raise UserError([Problem(url, f'step {step}', expected, '')])


def _fetch(
  store: Store, main: Manifest, want: Want, step: int | str | None
) -> pathlib.Path:
  if isinstance(step, int) and want is not BRANCH:
    _check_milestone(store.url, main, step)
  folder = locations.download(store.url)
  folder.parent.mkdir(parents=True, exist_ok=True)
  with (folder.parent / '.lock').open('a') as lock:
    disk.lock_if_possible(lock.fileno())
    sources = _sources(store, main)
    synchronize(
      folder, sources, lambda x: _is_needed(x, want, step, main), is_reader=True
    )
    archive.record(folder, store.below(locations.MAIN).url, main.entries)
  return folder


def model_digest(url: str, step: int | str | None) -> str:
  """Returns a digest of a run's model from its manifest, without any download.

  Args:
    url: The URL of the run.
    step: Selects a milestone or the best model, instead of the newest parameters.

  Returns:
    The digest, or '' if the run or that model cannot be found.
  """
  try:
    store = Store(url)
    main = _main_manifest(store)
    sources = _sources(store, main)
  except (UserError, StoreError, DamagedError, OSError):
    return ''
  if step is not None:
    kept = [
      _RELATIVE.best if step == BEST else _RELATIVE.milestones / str(step)
    ]
  elif _ended_with_model(main):
    kept = [_RELATIVE.model]
  else:
    kept = [_RELATIVE.model, *map(_RELATIVE.checkpoints_of, (SYNCER, PROGRAM))]
  entries = (sources[x][1] for x in sorted(sources) if _is_below(x, *kept))
  text = ' '.join(block.sha256 for x in entries for block in x.blocks)
  return hashlib.sha256(text.encode()).hexdigest() if text else ''


def local(
  workdir: locations.Location, want: Want = ALL, step: int | str | None = None
) -> pathlib.Path:
  """Returns a local run directory with the newest complete state of a run.

  Args:
    workdir: A URL, or a local path, which is returned as it is.
    want: What to download. What an earlier call has downloaded is reused.
    step: With `MODEL` or `BRANCH`, selects a milestone.

  Raises:
    UserError: The URL holds no run, or the run cannot be read.
  """
  url = locations.url_of(workdir)
  if url is None:
    return pathlib.Path(workdir)
  try:
    store = Store(url)
    main = _main_manifest(store)
    for _ in range(_ATTEMPTS - 1):
      # The owner of a live run may delete a block before it is read.
      with contextlib.suppress(DamagedError):
        return _fetch(store, main, want, step)
      main = _main_manifest(store)
    return _fetch(store, main, want, step)
  except (StoreError, DamagedError, OSError) as e:
    raise store_lib.refusal(url, e) from e
