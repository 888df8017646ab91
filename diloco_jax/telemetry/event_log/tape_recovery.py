"""What a restarted syncer needs from its event log, without reading all of it.

When a segment is sealed, the state after its last line is cached beside it. A
restart loads that state and reads only the current file.
"""

from collections.abc import Sequence
import contextlib
import copy
import functools
import pathlib
import sys

from diloco_jax import run_dir
from diloco_jax.host.fs import deferred
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import state_cache
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_segments

_CACHE = state_cache.StateCache(
  m, mixing, sample_ranges, tape_reader, sys.modules[__name__]
)


class Recovery:
  """The state that the lines of a syncer's event log add up to.

  Attributes:
    versions: For each fragment, the versions that have a given digest.
    saved: The fragments that were on disk at some time after a merge.
    has_all_versions: If False, `versions` may lack those that are older than
      the memory's history and were never exported.
  """

  def __init__(self, settings: Settings) -> None:
    self._reader = tape_reader.Reader(settings)
    self.versions: list[dict[str, set[m.Version]]] = [
      {} for _ in settings.sizes
    ]
    self.saved: set[int] = set()
    self.has_all_versions = True
    self._merged: set[int] = set()
    self._exported: set[tuple[int, int]] = set()  # (fragment, merges)

  def memory(self) -> tape_reader.Memory | None:
    """Returns what the syncer remembers, or None if the log is empty."""
    return self._reader.memory() if self._reader.lines else None

  def add(self, line: jsonl.Row) -> None:
    """Adds the next decision. Raises TapeError if it does not fit."""
    self._reader.add(line)
    if line['kind'] == 'exported':
      self.saved |= self._merged
      for p, made in enumerate(self._reader.history):
        self._exported.add((p, made[-1].version.merges))
    elif line['kind'] == 'snapshot':
      self.saved |= {p for p, x in enumerate(line['versions']) if x[1]}
    elif line['kind'] == 'merge':
      self._merged.add(line['fragment'])
      known = self.versions[line['fragment']]
      for digest in (line['digest_f32'], line['digest']):
        known.setdefault(digest, set()).add(m.Version(*line['version']))
    elif line['kind'] in ('seeded', 'recovered'):
      for p, digest in enumerate(line['digests']):
        merges = line['parents'][p][1] if 'parents' in line else 0
        version = m.Version(line['incarnation'], merges)
        self.versions[p].setdefault(digest, set()).add(version)

  def expect(self, recoveries: Sequence[Sequence[m.Version]]) -> None:
    self._reader.expect(recoveries)

  def add_segment(self, segment: tape_segments.Segment) -> None:
    for _, line in tape.parse(segment, events=False):
      self.add(line)

  def _forget_old_versions(self) -> None:
    self.has_all_versions = False
    self.versions = list(self.versions)  # A copy may share the list.
    for p, made in enumerate(self._reader.history):
      oldest = made[0].version.merges
      kept: dict[str, set[m.Version]] = {}
      for digest, versions in self.versions[p].items():
        for x in versions:
          if x.merges >= oldest or (p, x.merges) in self._exported:
            kept.setdefault(digest, set()).add(x)
      self.versions[p] = kept

  def _key(self, digest: str) -> str:
    """Names everything that the state depends on, apart from the code."""
    own = self._reader.settings
    lanes = own.first_lanes or own.lanes
    return repr((digest, lanes, own.sizes, own.limits.history_max))

  def save(self, log: pathlib.Path, digest: str) -> None:
    """Caches the state, which is that of the decisions with this digest."""
    self._forget_old_versions()
    reader = {k: x for k, x in vars(self._reader).items() if k != 'settings'}
    state = {**vars(self), '_reader': reader}
    _CACHE.save(run_dir.recovery_cache(log, digest), self._key(digest), state)

  def load(self, log: pathlib.Path, digest: str) -> bool:
    """Restores what `save` cached, and returns whether that was possible."""
    state = _CACHE.load(run_dir.recovery_cache(log, digest), self._key(digest))
    if state is not None:
      vars(self._reader).update(state.pop('_reader'))
      vars(self).update(state)
    return state is not None


def read(
  log: pathlib.Path,
  settings: Settings,
  whole: bool = False,
  offered: Sequence[m.Version] = (),
) -> Recovery:
  """Returns the state at the end of a log, which need not exist.

  Args:
    log: The path of the syncer's event log.
    settings: The syncer's settings.
    whole: Whether to ignore the cache, and so find all versions.
    offered: Versions that the history must go back to. This implies `whole`.

  Raises:
    TapeError, MalformedLineError: The log is damaged or incomplete.
  """
  if not log.exists():
    return Recovery(settings)
  if not offered:
    # It fails if a recovery has gone back further than the history reaches.
    with contextlib.suppress(tape_reader.TapeError):
      return _read(log, settings, whole, [])
  earlier = tape_reader.restored_versions(tape.iterate_tape(log, events=False))
  return _read(log, settings, whole or bool(offered), [*earlier, offered])


def _read(
  log: pathlib.Path,
  settings: Settings,
  whole: bool,
  recoveries: Sequence[Sequence[m.Version]],
) -> Recovery:
  recovery = Recovery(settings)
  recovery.expect(recoveries)
  with tape_segments.open_current(log) as current:
    tape_segments.check_complete(current)
    digest = current.header.digest
    if digest and (whole or recoveries or not recovery.load(log, digest)):
      for segment in tape_segments.sealed_before(current):
        recovery.add_segment(segment)
      if not whole:  # A resume reads the log more than once.
        copy.copy(recovery).save(log, digest)
    recovery.add_segment(current)
  return recovery


def _on_seal(log: pathlib.Path, settings: Settings, digest: str) -> None:
  # A damaged log gets no cache, so that the next restart reports the damage.
  with contextlib.suppress(ValueError, LookupError, TypeError):
    read(log, settings).save(log, digest)
  with tape_segments.open_current(log) as current:
    needed = {
      run_dir.recovery_cache(log, x) for x in (current.header.digest, digest)
    }
  for path in set(run_dir.recovery_caches(log)) - needed:
    deferred.delete(path)


def with_cache(
  sealing: tape_segments.Sealing, log: pathlib.Path, settings: Settings
) -> tape_segments.Sealing:
  """Returns a `sealing` that also keeps the cache of a syncer's log.

  An unusable cache is rebuilt at once, so that no merge has to wait for that.
  """
  if log.exists():
    with tape_segments.open_current(log) as current:
      digest = current.header.digest
    if digest and not Recovery(settings).load(log, digest):
      read(log, settings)
  return sealing._replace(on_seal=functools.partial(_on_seal, log, settings))
