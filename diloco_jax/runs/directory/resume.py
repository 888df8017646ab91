"""Chooses the state that a run resumes from, or refuses to resume it.

The syncer's recovery takes every fragment from its newest holder: an island, or
the snapshot that it is offered. This module assembles that snapshot from the
newest versions on disk: in the syncer's snapshots, in the exported model, or in
the checkpoints of islands that have left, for which recovery does not wait. The
digests on the tape tell which version a fragment of the model is.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
import functools
import pathlib
from typing import NamedTuple

import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import folders
from diloco_jax.island import checkpoints as island_checkpoints
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import shards
from diloco_jax.runs.directory import checkpoints as checkpoints_lib
from diloco_jax.runs.method import methods
from diloco_jax.runs.saved_models import progress
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.storage import parameters
from diloco_jax.storage.arrays import StoredArray
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.storage.checkpoints import Stored
from diloco_jax.syncer import snapshots
from diloco_jax.syncer.store import Piece
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape_recovery
from diloco_jax.telemetry.jsonl import MalformedLineError

_NOTHING = m.Version(0, -1), ''  # matches no version on any tape
_START_ANEW = 'or start a new run in another folder'

_Fragments = Callable[[int], dict[str, np.ndarray]]
_Load = Callable[[pathlib.Path], _Fragments]


class Past(NamedTuple):
  """What the tape of one syncer says about its earlier incarnations."""

  path: pathlib.Path
  memory: tape_reader.Memory | None  # None: there were none
  # For each fragment, the versions that have a value with a given digest.
  versions: Sequence[Mapping[str, set[m.Version]]]
  saved: frozenset[int]  # fragments that were once on disk after a merge
  has_all_versions: bool = True  # Else `versions` may lack old ones.


class _Offer(NamedTuple):
  """One version of one fragment on disk."""

  version: m.Version
  digest: str  # as the tape has it for this version
  read: Callable[[], Piece]


def read_past(
  folder: pathlib.Path,
  settings: Settings,
  whole: bool = False,
  offered: Sequence[m.Version] = (),
) -> Past:
  """Reads the tape below a syncer's folder. Raises UserError.

  Args:
    folder: The syncer's folder.
    settings: The syncer's settings.
    whole: Whether to read all of a long log, for the versions of old merges.
    offered: The versions of an old snapshot, which the history must include.
  """
  path = RunDir(folder).syncer_tape
  try:
    found = tape_recovery.read(path, settings, whole, offered)
  except (tape_reader.TapeError, MalformedLineError) as e:
    fix = 'restore it, or start in another folder'
    raise _refusal(path, str(e), 'the tape of this run', fix) from e
  return Past(
    path,
    found.memory(),
    found.versions,
    frozenset(found.saved),
    found.has_all_versions,
  )


def _refusal(
  where: pathlib.Path, got: str, expected: str, fix: str
) -> UserError:
  return UserError([Problem(str(where), got, expected, fix)])


def _superseded(export: pathlib.Path) -> pathlib.Path:
  return export.with_name(export.name + '.superseded')


def supersede(export: pathlib.Path) -> None:
  """Sets a shard's export aside, so that it is not gathered with newer ones.

  It stays available to a resume.
  """
  found = folders.locate(export)
  if found is not None:
    folders.replace(found, _superseded(export))
    deferred.delete(export)


def forget_superseded(export: pathlib.Path) -> None:
  """Removes what `supersede` set aside, once there is a newer export."""
  deferred.delete(_superseded(export))


class Resume:
  """The state on disk of one syncer, or of one shard of it."""

  def __init__(
    self,
    planned: assembly.Layout,
    task: Task,
    workdir: pathlib.Path,
    run_id: str,
    shard: int = 0,
  ):
    """Reads the tape. Raises UserError if no syncer of this run wrote it."""
    self._whole = planned
    self._own = shards.of(planned, shard)
    self._task = task
    self._workdir = workdir
    self._run_id = run_id
    self._shard = shard
    folder = RunDir(workdir).shard(shard).root
    self.past = read_past(folder, self._own.settings)
    self._snapshots = checkpoints_lib.open_existing(
      self._own, folder, SYNCER, run_id
    )
    self.from_model: pathlib.Path | None = None  # if `snapshot` takes from it

  @property
  def _history(self) -> Sequence[Sequence[tape_reader.Made]]:
    return self.past.memory.history if self.past.memory else ()

  def lacks_export(self) -> bool:
    """Returns whether a complete run's model was deleted, to go back from there."""
    exported = self.past.memory.exported if self.past.memory else None
    is_final = exported is not None and exported.is_final(self._own.settings)
    return is_final and not any(self._models())

  def snapshot(self) -> snapshots.Snapshot | None:
    """Returns the newest version of each fragment that the tape confirms.

    Raises:
      UserError: Resuming would replace a model that may be newer.
    """
    members = self.past.memory.members if self.past.memory else {}
    best = self._best([k for k, x in members.items() if k >= 0 and x.left])
    if not best:
      return None
    count = len(self._history)
    return snapshots.Snapshot(
      tuple(best[p][:2] if p in best else _NOTHING for p in range(count)),
      snapshots.LazyPieces(
        [best[p].read if p in best else _no_piece for p in range(count)]
      ),
    )

  def check(self, has_islands: bool) -> tape_reader.Memory | None:
    """Returns what the syncer is expected to remember after its recovery.

    Args:
      has_islands: False if islands come from elsewhere, with what they hold.

    Raises:
      UserError: A resume would lose what was trained.
    """
    self._check_tape_is_whole()
    best = self._best(range(self._whole.settings.indices))
    is_untrained = any(
      self._history[p][-1].version.merges
      and not (p in best and best[p].version.merges)
      for p in self.past.saved
    )
    memory = self.past.memory
    if (
      memory
      and has_islands
      and not is_untrained
      and len(best) == len(memory.history)
    ):
      return _gone_back(memory, [best[p] for p in sorted(best)])
    if not is_untrained or not has_islands:
      return memory
    raise _refusal(
      self._workdir,
      'a trained run without a usable snapshot, model or island checkpoint',
      f'{RunDir().checkpoints}/ or {RunDir().model}/ to resume from',
      f'restore one of them, {_START_ANEW}',
    )

  def _best(self, islands: Iterable[int]) -> dict[int, _Offer]:
    """Of equally new sources, the snapshot is the best, and then the model."""
    saved = self._from_snapshots()
    best = dict(saved)
    for folder, load in self._models():
      for p, offer in enumerate(self._from_model(folder, load, best)):
        if offer is not None:
          best[p], self.from_model = offer, folder
    newer = functools.partial(self._from_island, best=best)
    for checkpoints in self._island_checkpoints(islands):
      for offers in checkpoints.usable(newer):
        best.update(offers)
    for p, older in saved.items():
      behind = best[p].version.merges - older.version.merges
      if 0 < behind <= self._own.settings.limits.momentum_merges_max:
        read = functools.partial(_with_momentum, best[p], older)
        best[p] = best[p]._replace(read=read)
    return best | self._from_old_snapshot(best)

  def _from_old_snapshot(self, best: Mapping[int, _Offer]) -> dict[int, _Offer]:
    """Fills in from a snapshot that is older than the history reaches."""
    missing = [p for p in range(len(self._history)) if p not in best]
    if not missing or self._snapshots is None:
      return {}
    recent = self.past
    for snapshot in self._snapshots.usable(snapshots.verified):
      versions = [
        x if p in missing else _NOTHING[0]
        for p, (x, _) in enumerate(snapshot.held)
      ]
      if all(versions[p] >= self._history[p][0].version for p in missing):
        continue
      folder = RunDir(self._workdir).shard(self._shard).root
      self.past = read_past(folder, self._own.settings, offered=versions)
      if all(self._confirms(p, *snapshot.held[p]) for p in missing):
        read = snapshot.pieces.__getitem__
        return {
          p: _Offer(*snapshot.held[p], functools.partial(read, p))
          for p in missing
        }
      self.past = recent
    return {}

  def _made(self, fragment: int, version: m.Version) -> tape_reader.Made | None:
    history = self._history[fragment] if self._history else ()
    return next((x for x in history if x.version == version), None)

  def _confirms(self, fragment: int, version: m.Version, digest: str) -> bool:
    made = self._made(fragment, version)
    return made is not None and made.digest == digest

  def _from_snapshots(self) -> dict[int, _Offer]:
    """An older snapshot fills in where the tape does not confirm a newer."""
    best: dict[int, _Offer] = {}
    if self._snapshots is None or not self._history:
      return best
    for snapshot in self._snapshots.usable(snapshots.verified):
      for p, (version, digest) in enumerate(snapshot.held):
        if p not in best and self._confirms(p, version, digest):
          read = functools.partial(snapshot.pieces.__getitem__, p)
          best[p] = _Offer(version, digest, read)
      if len(best) == len(self._history):
        break
    return best

  def _models(self) -> Iterator[tuple[pathlib.Path, _Load]]:
    """Yields the exports that exist, each with the function that reads it."""
    whole = RunDir(self._workdir).model
    exports: list[tuple[pathlib.Path, _Load]] = [(whole, self._load_whole)]
    if self._whole.settings.shards > 1:
      own = shards.model_folder(self._whole, self._workdir, self._shard)
      exports += [(x, self._load_own) for x in (own, _superseded(own))]
    for folder, load in exports:
      found = folders.locate(folder)
      if found is not None and any(found.iterdir()):
        yield folder, load

  def _load_whole(self, folder: pathlib.Path) -> _Fragments:
    shapes = assembly.param_shapes(self._task, self._whole.run.seed)
    params = parameters.load(folder, tensor_list.in_float32(shapes))
    return lambda p: dict(self._own.partition.take(params, p))

  def _load_own(self, folder: pathlib.Path) -> _Fragments:
    values = parameters.load(folder, shards.shapes(self._own, self._task))
    return lambda p: {x: values[x] for x in self._own.partition.specs(p)}

  def _from_model(
    self, folder: pathlib.Path, load: _Load, best: Mapping[int, _Offer]
  ) -> Iterator[_Offer | None]:
    """Yields the model's offer for each fragment; None unless it is newer."""
    fix = f'move it away to resume without it, {_START_ANEW}'
    try:
      fragment = load(folder)
    except ValueError as e:
      if self._is_newest(best):  # Nothing can be newer, so nothing is lost.
        return
      raise _refusal(folder, str(e), 'a model that can be read', fix) from e
    for p in range(len(self._own.settings.sizes)):
      versions = self._versions_of(p, fragment(p))
      if not versions:
        got = f'parameters that {self.past.path} does not record'
        fix = f'restore the tape or the model; {fix}'
        raise _refusal(folder, got, 'the model of this run', fix)
      newest = max(x.merges for x in versions)
      # Recovery takes nothing that is older than the history it remembers.
      is_forgotten = newest < self._history[p][0].version.merges
      if is_forgotten or (p in best and newest <= best[p].version.merges):
        yield None
        continue
      known = [x for x in self._history[p] if x.version in versions]
      if not known:
        got = 'a model that the tape has left behind, and no newer snapshot'
        raise _refusal(folder, got, f'the newest {RunDir().checkpoints}/', fix)
      read = functools.partial(_piece_of, fragment, p)
      yield _Offer(known[-1].version, known[-1].digest, read)

  def _versions_of(
    self, fragment: int, values: Mapping[str, np.ndarray]
  ) -> set[m.Version]:
    """Returns the versions of a fragment that have exactly these values."""
    recorded = self.past.versions[fragment]
    model, digest = RunDir(self._workdir).model, A.tree_digest(values)
    logged = progress.logged_digest(model, fragment, digest)
    versions = recorded.get(digest, set()) | recorded.get(logged, set())
    download = methods.download(self._own.run)
    if not versions and not A.quantizes(download):
      # Of the initial values, the tape has only the digest after the codec.
      sent = A.decode(A.encode(dict(values), download))
      versions = recorded.get(A.tree_digest(sent), set())
    if not versions and not self.past.has_all_versions:
      folder = RunDir(self._workdir).shard(self._shard).root
      self.past = read_past(folder, self._own.settings, whole=True)
      return self._versions_of(fragment, values)
    return versions

  def _is_newest(self, best: Mapping[int, _Offer]) -> bool:
    return bool(self._history) and all(
      p in best and best[p].version.merges == made[-1].version.merges
      for p, made in enumerate(self._history)
    )

  def _island_checkpoints(
    self, islands: Iterable[int]
  ) -> Iterator[Checkpoints]:
    for index in islands:
      who = island_name(index)
      found = checkpoints_lib.open_existing(
        self._whole, self._workdir, who, self._run_id
      )
      if found is not None:
        yield found

  def _from_island(
    self, stored: Stored, best: Mapping[int, _Offer]
  ) -> dict[int, _Offer]:
    """Returns the anchors that are newer, verified. Raises ValueError."""
    machine = island_checkpoints.machine_of(stored)
    newer = {}
    for p in range(len(self._history)):
      whole = p * self._whole.settings.shards + self._shard
      version, digest = machine.versions[whole], machine.digests[whole]
      is_newer = p not in best or version.merges > best[p].version.merges
      if is_newer and self._confirms(p, version, digest):
        newer[p] = whole, version, digest
    anchors = island_checkpoints.anchors_of(stored) if newer else []
    offers = {}
    for p, (whole, version, digest) in newer.items():
      for x in anchors[whole].values():
        x.verify()
      read = functools.partial(_read_anchor, anchors[whole])
      offers[p] = _Offer(version, digest, read)
    return offers

  def _check_tape_is_whole(self) -> None:
    """Raises UserError where a checkpoint is ahead of the tape."""
    recorded = [
      max((x.merges for group in known.values() for x in group), default=-2)
      for known in self.past.versions
    ]
    found: list[Sequence[m.Version]] = []
    if self._snapshots is not None:
      for stored in self._snapshots.manifests():
        found.append([version for version, _ in snapshots.held_by(stored)])
    count = self._whole.settings.shards
    for checkpoints in self._island_checkpoints(
      range(self._whole.settings.indices)
    ):
      for stored in checkpoints.manifests():
        found.append(
          island_checkpoints.machine_of(stored).versions[self._shard :: count]
        )
    # A snapshot may hold one merge whose line was not yet on the disk.
    if any(x.merges > recorded[p] + 1 for y in found for p, x in enumerate(y)):
      raise _refusal(
        self.past.path,
        'a tape that is missing or ends before the checkpoints',
        'the whole tape of this run',
        f'restore it, {_START_ANEW}',
      )


def _gone_back(
  memory: tape_reader.Memory, offers: Sequence[_Offer]
) -> tape_reader.Memory:
  """Returns the memory without the merges that followed these versions."""
  parents = [x.version for x in offers]
  kept = tape_reader.steps_kept(memory, parents)
  if not kept:
    return memory
  digests = [x.digest for x in offers]
  return tape_reader.taken_back(
    memory, memory.incarnation, parents, digests
  )._replace(
    ledger=sample_ranges.rolled_back(memory.ledger, kept), exported=None
  )


def _piece_of(fragment: _Fragments, p: int) -> Piece:
  """An export has no outer momentum, and islands are sent its exact values."""
  return Piece(fragment(p), None, {})


def _read_anchor(anchor: Mapping[str, StoredArray]) -> Piece:
  return Piece({name: x.read() for name, x in anchor.items()}, None, {})


def _with_momentum(newer: _Offer, snapshot: _Offer) -> Piece:
  return newer.read()._replace(outer=snapshot.read().outer)


def _no_piece() -> Piece:
  return Piece({}, None, {})


def check(
  planned: assembly.Layout,
  task: Task,
  workdir: pathlib.Path,
  run_id: str,
  has_islands: bool,
) -> tape_reader.Memory | None:
  """Does `Resume.check` for each shard, and returns the first one's result."""
  from_model = None
  memories = []
  for shard in range(planned.settings.shards):
    resume = Resume(planned, task, workdir, run_id, shard)
    memories.append(resume.check(has_islands))
    from_model = from_model or resume.from_model
  if from_model is not None:
    logs.tell(
      logs.WARNING,
      f'no snapshot is as new as {from_model}, so the run resumes from that '
      'model or a newer island checkpoint; the outer momentum may restart',
    )
  return memories[0]
