"""Finds the runs that an earlier call of a sweep has trained.

The name of a run's folder depends on all settings, and so changes whenever a
release adds one or changes a default. Such runs are found by their settings.
"""

import collections
from collections.abc import Iterator, Mapping, Sequence
import contextlib
import dataclasses
import functools
import pathlib

from diloco_jax import config as config_lib
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.sweeps import design
from diloco_jax.sweeps.design import Run

# Two configurations that differ only in these may be the same run.
_FILLED_IN = {
  *schema.GIVEN_PATHS,
  *schema.RECORDED_PATHS,
  *resume.BOOKKEEPING,
  'mesh.data',
  'sync.islands_max',
  'sync.pace',
}


@functools.lru_cache(maxsize=design.RUNS_MAX)
def _loaded(folder: pathlib.Path, content: bytes) -> RunConfig:
  del content  # An edited file is parsed again.
  return serialization.load(folder)


def stored(root: pathlib.Path) -> dict[str, RunConfig]:
  """Returns the configuration in each folder that has a run."""
  found = {}
  for folder in sorted(root.iterdir()):
    with contextlib.suppress(UserError, OSError):
      found[folder.name] = _loaded(folder, RunDir(folder).config.read_bytes())
  return found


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
    'inner.lr_reason',
    *resume.DECLARATIONS,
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
  # Of several runs that match, the last one counts.
  unplanned = stored.keys() - {x.folder for x in planned}
  for name in sorted(unplanned, key=lambda x: (stored[x].migrated.revision, x)):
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
      # A stored baseline may have the mesh of one island.
      is_free = run.is_added or (
        there.mesh.data == spread and run.folder not in found
      )
      ignored = ['mesh.data'] if is_free else []
      ignored += there.migrated.unchosen_by_method if there.method else ()
      own = asked
      is_derived = asked.follows_trace and not run.config.sync.islands_max
      if is_derived and there.migrated.reassigned_machines:
        sync = dataclasses.replace(
          asked.sync, islands_max=there.sync.islands_max
        )
        own = dataclasses.replace(asked, sync=sync)
      continued = resume.continued(own, there)
      # The runs of an arm must not mix an earlier default rate with today's.
      rates = {(x.inner.lr, x.inner.muon_lr) for x in (asked, there)}
      is_same = _settings(continued, *ignored) == _settings(there, *ignored)
      if is_same and len(rates) == 1:
        found[run.folder] = name
  return found


def continued(planned: Sequence[Run], root: pathlib.Path) -> list[Run]:
  """Returns the planned runs with the folders of those in `root`."""
  names = _folders(planned, stored(root), root)
  return [
    x._replace(
      folder=names.get(x.folder, x.folder),
      baseline=names.get(x.baseline, x.baseline),
    )
    for x in planned
  ]


def warnings(runs: Sequence[Run], root: pathlib.Path) -> Iterator[str]:
  """Yields a warning if some of these runs were trained under other rules."""
  found = stored(root)
  arms = [
    x.arm
    for x in runs
    if x.folder in found and found[x.folder].migrated.had_other_rules
  ]
  if arms:
    yield (
      f'An earlier version has trained {"; ".join(dict.fromkeys(arms))}. Its'
      ' baselines, weights and held-out metrics may differ from those of new runs.'
      ' Pass --retrain (retrain=True) for a fair comparison.'
    )
