"""Lets a sweep that an earlier release began keep its runs and its defaults.

The name of a run's folder depends on all settings, and so changes whenever a
release adds one or changes a default. Such runs are found by their settings.
"""

import collections
from collections.abc import Iterator, Mapping, Sequence
import contextlib
import copy
import functools
import json
import pathlib

from diloco_jax import config as config_lib
from diloco_jax import extensions
from diloco_jax.config import overrides
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import shipped
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.fs import disk
from diloco_jax.protocol.settings import FAIR_BASELINES
from diloco_jax.protocol.settings import KNOWN_DATA
from diloco_jax.protocol.settings import OWN_DATA
from diloco_jax.run_dir import RunDir
from diloco_jax.sweeps import buckets
from diloco_jax.sweeps import design
from diloco_jax.sweeps.design import Run
from diloco_jax.telemetry.analysis import summary

# The defaults of these settings depend on the release.
_VERSIONED = (
  'sync.revision',
  'sync.tensors',
  'inner.fixed_references',
  'data.skip_unusable',
  'data.reader',
)
_FILLED_IN = {*schema.GIVEN_PATHS, *resume.BOOKKEEPING, 'mesh.data'} - {
  'sync.revision'
}
DEFAULTS = 'sweep_defaults.json'  # Beside the sweep's runs.
_AGAIN = 'Pass --retrain (retrain=True), with the default revision,'
_WEIGHT_MIN = (
  0.9  # Of an island's share of the tokens; less suggests the guard.
)


@functools.lru_cache(maxsize=design.RUNS_MAX)
def _loaded(folder: pathlib.Path, content: bytes) -> RunConfig:
  del content  # An edited file is parsed again.
  return serialization.load(folder)


def _stored(root: pathlib.Path) -> dict[str, RunConfig]:
  found = {}
  for folder in sorted(root.iterdir()):
    with contextlib.suppress(UserError, OSError):
      found[folder.name] = _loaded(folder, RunDir(folder).config.read_bytes())
  return found


def _keep_defaults(run: Run, first: RunConfig) -> None:
  """Gives a run the defaults of the release that has trained `first`."""
  asked = config_lib.resolve(run.config)
  now = schema.to_flat(asked)
  then = schema.to_flat(first)
  for path in _VERSIONED:
    is_set = path in asked.given and not (
      run.is_added and path == 'sync.revision'
    )
    is_default = not is_set and path not in first.given
    if is_default and path in now and then.get(path, now[path]) != now[path]:
      run.config.update_from_flattened_dict({path: then[path]})
  if run.is_added and _lacks_own_data(run):
    design.without_own_data(run.config)
  if run.is_added and _is_old(run):
    run.config.launch.unequal = ''
  if _is_first_release(first):
    # Sweeps are newer than revision 0, so they never had its values.
    run.config.update_from_flattened_dict(
      {
        x.path: x.earlier if x.revision else x.current
        for x in shipped.revised(run.config)
      }
    )


def _is_old(run: Run) -> bool:
  return run.config.sync.revision in range(FAIR_BASELINES)


def _lacks_own_data(run: Run) -> bool:
  return run.config.sync.revision in range(OWN_DATA)


def have_other_data(runs: Sequence[Run]) -> set[str]:
  """Returns the folders of the arms whose stored baselines lack their sites' data."""
  old = {x.folder for x in runs if _lacks_own_data(x)}
  return {
    x.folder
    for x in runs
    if x.baseline in old and overrides.has_sites(config_lib.resolve(x.config))
  }


def outdated(runs: Sequence[Run], has_object: bool = False) -> Iterator[str]:
  """Yields a warning if a sweep keeps baselines that have since been corrected."""
  earlier = (config_lib.resolve(x.config) for x in runs if _lacks_own_data(x))
  if have_other_data(runs):
    yield (
      f'Arms with sites have no gap, because before sync.revision={OWN_DATA} their'
      f' baselines were trained and evaluated on other data. {_AGAIN} to compare them.'
    )
  elif any(
    x.island_count < x.islands and (has_object or extensions.is_path(x.task))
    for x in earlier
  ):
    yield (
      f'The baselines may be wrong, because before sync.revision={OWN_DATA} data'
      f' parallelism read only lease.lane 0. {_AGAIN} if your islands differ in'
      ' their data.'
    )
  old = [x.config for x in runs if _is_old(x)]
  has_baseline = any(x.preset != 'decoupled_diloco' for x in old)
  if has_baseline and any(x.chaos or x.launch.unequal for x in old):
    yield (
      f'The baselines are outdated, because before sync.revision={FAIR_BASELINES}'
      f' they mishandled faults and unequal islands. {_AGAIN} for a fair comparison.'
    )


def _has_lost_weight(folder: pathlib.Path) -> bool:
  islands = summary.stored_value(folder, 'contributions')
  return isinstance(islands, list) and any(
    (x.get('weight_share') or 0) < _WEIGHT_MIN * (x.get('token_share') or 0)
    for x in islands
  )


def biased(
  runs: Sequence[Run], root: pathlib.Path, has_object: bool
) -> Iterator[str]:
  """Yields a warning for each rule before revision 9 that may have biased a result."""
  earlier = {
    root / x.folder: config_lib.resolve(x.config)
    for x in runs
    if x.config.sync.revision in range(KNOWN_DATA)
    and (has_object or extensions.is_path(x.config.task))
  }
  islands = {k: x for k, x in earlier.items() if x.island_count > 1}
  because = f'may be wrong, because before sync.revision={KNOWN_DATA}'
  if any(x.has_workers for x in earlier.values()):
    yield (
      f"The baselines {because} data parallelism always joined its workers'"
      f' batches. {_AGAIN} if the rows of a batch refer to each other, or if your'
      ' task ignores lease.lane.'
    )
  if any(x.sync.guards and _has_lost_weight(k) for k, x in islands.items()):
    yield (
      f"The islands' weights {because} the guard took all samples.Batches for"
      f' the same data. {_AGAIN} if your islands have different sources.'
    )
  if any(RunDir(x).model_state.exists() for x in islands):
    yield (
      f"The held-out metrics {because} the model's statistics came from one"
      f' island. {_AGAIN} if your islands differ in their data.'
    )


def _is_first_release(run: RunConfig) -> bool:
  return run.sync.tensors == 'legacy' and 'sync.tensors' not in run.given


def _precedence(run: RunConfig) -> tuple[bool, bool, int]:
  """Of several releases that have trained a sweep, the newest one counts."""
  is_default = 'sync.revision' not in run.given
  return _is_first_release(run), is_default, run.sync.revision


def _settings(run: RunConfig, *ignored: str) -> str:
  """Returns the settings as text, without those that only the data decides."""
  if getattr(run.data, 'epochs', 0):
    ignored += ('steps',)
    if 'inner.total_steps' not in run.given:
      ignored += ('inner.total_steps',)
  flat = schema.to_flat(run)
  paths = flat.keys() - {
    *ignored,
    'checkpoint.first_hash',
    'checkpoint.wall_every_s',
    'mesh.topology',  # Only `plan` and the launchers read it.
  }
  return repr([(x, flat[x]) for x in sorted(paths)])


@functools.lru_cache(maxsize=design.RUNS_MAX)
def _stored_settings(folder: pathlib.Path, content: bytes) -> str:
  return _settings(_loaded(folder, content), *_FILLED_IN)


def _folders(
  planned: Sequence[Run], stored: Mapping[str, RunConfig], root: pathlib.Path
) -> dict[str, str]:
  """Maps the folder of each planned run to that of a stored one like it."""
  candidates = collections.defaultdict(list)
  for name in sorted(stored.keys() - {x.folder for x in planned}):
    content = RunDir(root / name).config.read_bytes()
    candidates[_stored_settings(root / name, content)].append(name)
  found = {}
  for run in planned:
    if run.folder in stored or not candidates:
      continue
    asked = config_lib.resolve(run.config)
    for name in candidates.get(_settings(asked, *_FILLED_IN), ()):
      there = stored[name]
      spread = design.on_all_devices(run, asked).mesh.data
      # Before version 0.9, a baseline had the mesh of one island.
      is_free = run.is_added or (
        there.mesh.data == spread and run.folder not in found
      )
      ignored = ['mesh.data'] if is_free else []
      continued = resume.continued(asked, there)
      if _settings(continued, *ignored) == _settings(there, *ignored):
        found[run.folder] = name
  return found


def _first(stored: Mapping[str, RunConfig], root: pathlib.Path) -> RunConfig:
  """Returns the configuration whose defaults the sweep keeps."""
  candidates = list(stored.values())
  with contextlib.suppress(UserError, OSError, ValueError):
    tree = json.loads(root.with_name(DEFAULTS).read_text('utf-8'))
    candidates.insert(0, serialization.from_stored(tree))
  return max(candidates, key=_precedence)


def record_defaults(root: pathlib.Path) -> None:
  """Stores the sweep's defaults, which would be lost if all its runs were replaced.

  A run that inherits them stores them like settings that the user has chosen.
  """
  path = root.with_name(DEFAULTS)
  if stored := _stored(root):
    disk.write_atomic(path, serialization.to_json(_first(stored, root)))
  else:
    path.unlink(missing_ok=True)
  buckets.publish(root.parent, DEFAULTS)


def with_earlier_defaults(
  planned: Sequence[Run], root: pathlib.Path
) -> set[str]:
  """Returns all stored folders if the runs would inherit an earlier default."""
  stored = _stored(root)
  if not stored:
    return set()
  first = _first(stored, root)
  for run in planned:
    kept = run._replace(config=copy.deepcopy(run.config))
    _keep_defaults(kept, first)
    if config_lib.resolve(kept.config) != config_lib.resolve(run.config):
      return set(stored)
  return set()


def continued(planned: Sequence[Run], root: pathlib.Path) -> list[Run]:
  """Returns the planned runs with the folders and defaults of those in `root`."""
  stored = _stored(root)
  if not stored:
    return list(planned)
  first = _first(stored, root)
  for run in planned:
    _keep_defaults(run, first)
  names = _folders(planned, stored, root)
  return [
    x._replace(
      folder=names.get(x.folder, x.folder),
      baseline=names.get(x.baseline, x.baseline),
    )
    for x in planned
  ]
