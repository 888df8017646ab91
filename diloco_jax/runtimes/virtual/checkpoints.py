"""Saves a virtual run between two events, and prepares its resume.

A checkpoint has the arrays of the syncer and of each island, the `Moment` of the world
and the positions of the logs. A step that has been dispatched counts as finished. A
resume cuts the logs back, and restarts every machine from those arrays.
"""

from collections.abc import Iterator, Mapping
import contextlib
import functools
import hashlib
import itertools
import json
import math
import pathlib
import shutil
import time
from typing import NamedTuple

import jax

from diloco_jax.config import schema
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import mirrors
from diloco_jax.protocol import serialization
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.syncer import state as s
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import recorder
from diloco_jax.run_dir import VIRTUAL
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import log_positions
from diloco_jax.runs.directory import resume
from diloco_jax.runs.saved_models import milestones
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runtimes.virtual import conditions
from diloco_jax.runtimes.virtual import exchange
from diloco_jax.runtimes.virtual import islands
from diloco_jax.runtimes.virtual.contents import Contents
from diloco_jax.runtimes.virtual.engine.array_backend import ArraySyncer
from diloco_jax.runtimes.virtual.engine.array_backend import SavedIsland
from diloco_jax.runtimes.virtual.engine.disk import Snapshot
from diloco_jax.runtimes.virtual.engine.island_host import Saved
from diloco_jax.runtimes.virtual.engine.restart import Moment
from diloco_jax.runtimes.virtual.engine.restart import Restart
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.runtimes.virtual.records import Records
from diloco_jax.runtimes.virtual.records import own_step
from diloco_jax.runtimes.virtual.writing import Writer
from diloco_jax.storage import checkpoints
from diloco_jax.storage import named
from diloco_jax.storage.checkpoints import Stored
from diloco_jax.syncer import snapshots
from diloco_jax.syncer.store import Piece
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape
from diloco_jax.training import starting

_KEEP = 2
# The most of the wall time that saving takes, by where its interval comes from.
_DEFAULT_SHARE, _CHOSEN_SHARE = 0.05, 0.5
_STATE = 'model_state'

Groups = dict[str, Mapping[str, PyTree]]


def _anchor_group(fragment: int, digest: str) -> str:
  """Islands that hold the same version share its stored copy."""
  return f'anchor_{fragment}_{digest}'


def _read(stored: Stored, group: str) -> dict[str, PyTree]:
  return {name: x.read() for name, x in stored.open(group).items()}


def reached_step(world: World) -> int:
  """Returns the global step, which a data-parallel job publishes only rarely."""
  step: int = world.syncer.state.global_step
  if world.settings.data_parallel and 0 in world.islands:
    step = max(step, own_step(world))
  return step


def is_between_states(world: World) -> bool:
  """Returns whether a machine is restarting, so that it has no state to save."""
  syncer = world.syncer
  if not syncer.alive or syncer.stands or syncer.state.phase != s.OPEN:
    return True
  return any(
    x.alive and (x.state.repeat_until >= 0 or (x.restored and not x.begun))
    for x in world.islands.values()
  )


def _islands(world: World, moment: Moment) -> Iterator[tuple[int, Saved]]:
  """Yields the state of each running island, and the checkpoint of each other one."""
  for index in moment.running:
    host = world.islands[index]
    assert isinstance(host.contents, islands.Island)
    if host.begun:
      machine = i.checkpoint(host.state)
      if step := host.contents.trainer.pending:
        tokens = machine.tokens + step.tokens
        machine = machine._replace(step=machine.step + 1, tokens=tokens)
      yield index, Saved(machine, host.contents.arrays())
  for index, _, from_checkpoint in moment.returns:
    saved = world.checkpoints.get(index)
    if from_checkpoint and saved is not None and saved.arrays is not None:
      yield index, saved


class Resume(NamedTuple):
  """A checkpoint that has been verified, and to which the logs have been cut."""

  stored: Stored
  workdir: pathlib.Path

  @property
  def evaluated_step(self) -> int:
    return int(self.stored.document['evaluated_step'])

  @property
  def global_step(self) -> int:
    return int(self.stored.document['global_step'])

  def _snapshot(self) -> Snapshot:
    held = snapshots.held_by(self.stored)
    pieces = []
    for p, (_, digest) in enumerate(held):
      theta, outer, told = (
        _read(self.stored, f'{x}_{p}') for x in Piece._fields
      )
      pieces.append(Piece(theta, outer, exchange.Anchor(told, digest)))
    return Snapshot(held, pieces)

  def _island(
    self,
    contents: Contents,
    index: int,
    anchors: dict[str, exchange.Anchor],
    *,
    is_running: bool,
  ) -> Saved:
    stored = self.stored
    machine = serialization.checkpoint_from_plain(
      stored.document['islands'][str(index)]
    )
    like = named.abstract(starting.placeholders(contents.step_of(index)))
    params, extra = named.restored(
      like, stored.open(f'island_{index}'), on_devices=is_running
    )
    own = []
    for p, digest in enumerate(machine.digests):
      if (group := _anchor_group(p, digest)) not in anchors:
        anchors[group] = exchange.Anchor(_read(stored, group), digest)
      own.append(anchors[group])
    memory = _read(stored, f'memory_{index}')
    return Saved(machine, SavedIsland(params, extra, own, memory))

  def restart(self, planned: assembly.Layout, contents: Contents) -> Restart:
    """Reads the arrays. Raises UserError if they do not fit the task."""
    document, path = self.stored.document, RunDir(self.workdir).syncer_tape
    moment = Moment(**document['moment'])
    anchors: dict[str, exchange.Anchor] = {}
    for index in moment.running:
      contents.assign_devices(index)
    try:
      saved = {
        k: self._island(contents, k, anchors, is_running=k in moment.running)
        for k in map(int, document['islands'])
      }
      if state := _read(self.stored, _STATE):
        like = model_state.with_keys(contents.shared.model.state_shapes)
        contents.last_state = named.restored(like, state)
    except ValueError as error:
      expected = "the arrays of this run's task and optimizer"
      fix = 'undo the change of your code, or name another folder'
      problem = Problem(str(self.stored.path), str(error), expected, fix)
      raise UserError([problem]) from error
    memory = resume.read_past(self.workdir, planned.settings).memory
    assert memory is not None

    def is_earlier(line: jsonl.Row) -> bool:
      is_start = line['kind'] == 'run_started'
      return not (is_start and line['incarnation'] > memory.incarnation)

    def lines() -> Iterator[jsonl.Row]:
      return itertools.takewhile(is_earlier, tape.iterate_tape(path, False))

    return Restart(moment, self._snapshot(), saved, memory, lines)


class Checkpoints:
  """The checkpoints from which an unfinished virtual run resumes."""

  def __init__(
    self, planned: assembly.Layout, workdir: pathlib.Path, writer: Writer
  ) -> None:
    run = self._run = planned.run
    self._workdir = workdir
    self._writer = writer
    self._is_saved = False  # Whether the newest attempt is on disk.
    self._due_at = math.inf
    self._has_told = False  # Of slow saves.
    plan = [conditions.faults(run, warns=False), conditions.pool(run)]
    text = json.dumps(plan, default=float)
    self._folder = checkpoints.Checkpoints(
      RunDir(workdir).checkpoints_of(VIRTUAL),
      owner={
        'layout': planned.settings.fingerprint,
        'faults': hashlib.sha256(text.encode()).hexdigest()[:16],
      },
      keep=_KEEP,
      packed=True,
      on_skip=lambda number, reason: logs.tell(
        logs.WARNING, f'checkpoint {number} is skipped: {reason}'
      ),
    )

  # Resuming.

  def _verified(self, stored: Stored) -> Stored:
    for group in stored.groups:
      for x in stored.open(group).values():
        x.verify()
    log_positions.check(self._workdir, stored.document['logs'])
    return stored

  def go_back(self) -> Resume | None:
    """Returns the run to its newest intact checkpoint, or else to its start.

    Raises:
      UserError: The checkpoints have another model or other faults.
    """
    run_dir = RunDir(self._workdir)
    if not run_dir.syncer_tape.exists():
      return None
    stored = next(self._folder.usable(self._verified), None)
    for number in self._folder.numbers:
      if stored is None or number > stored.number:
        deferred.delete(self._folder.folder / str(number))
    document = stored.document if stored else {}
    step = document.get('global_step', self._run.branch.step)
    log_positions.cut(self._workdir, document.get('logs', {}))
    milestones.set_aside(run_dir, 0, after=step)
    for who, rows in document.get('rows', {}).items():
      with contextlib.closing(
        recorder.open_metrics(self._workdir, who, self._run.metrics.tensorboard)
      ) as file:
        for row in rows:
          file.row(**row)
    if stored is None:
      logs.remark('resuming', 'the run has no checkpoint, so it starts again')
      return None
    step = document.get('reached_step', step)
    now = logs.duration_text(document['moment']['now'])
    logs.remark(
      'resuming', f'resuming at step {step}, after {now} of simulated time'
    )
    return Resume(stored, self._workdir)

  # Saving.

  def _wait(self, saving_s: float) -> None:
    every_s = self._run.checkpoint.wall_every_s or math.inf
    declared = schema.declarations(self._run.task)['checkpoint.wall_every_s']
    is_default = every_s == declared.default
    share = _DEFAULT_SHARE if is_default else _CHOSEN_SHARE
    pause_s = max(every_s, saving_s * (1 - share) / share)
    self._due_at = time.monotonic() + pause_s
    if pause_s > every_s and not self._has_told:
      self._has_told = True
      fix = '; another checkpoint.wall_every_s allows up to 50%' * is_default
      logs.remark(
        'checkpoint',
        f'the next checkpoint is due in {logs.duration_text(pause_s)}, so that'
        f' saving takes at most {share:.0%} of the time{fix}',
      )

  def begin(self) -> None:
    """Starts the first interval, which does not depend on the checkpoint's size."""
    self._wait(0.0)

  @property
  def is_due(self) -> bool:
    return time.monotonic() >= self._due_at

  def _contents(
    self, world: World, contents: Contents, records: Records
  ) -> tuple[Groups, jsonl.Row]:
    syncer, moment = world.syncer, world.moment()
    assert isinstance(syncer.contents, ArraySyncer)
    groups: Groups = {_STATE: named.named(contents.trained_state())}
    for p, piece in enumerate(syncer.contents.pieces()):
      by_name = piece._replace(outer=named.named(piece.outer))
      groups |= {f'{k}_{p}': x for k, x in by_name._asdict().items()}
    machines = {}
    for index, (machine, arrays) in _islands(world, moment):
      machines[str(index)] = serialization.to_plain(machine)
      groups[f'island_{index}'] = named.named((arrays.params, arrays.extra))
      groups[f'memory_{index}'] = arrays.memory
      for p, digest in enumerate(machine.digests):
        groups[_anchor_group(p, digest)] = arrays.anchors[p]
    committed = tuple(x.version for x in syncer.state.fragments)
    held = zip(
      syncer.stored_versions(committed), syncer.contents.digests(), strict=True
    )
    records.flush()
    contents.streams.save()
    return groups, {
      'moment': moment._asdict(),
      'global_step': syncer.state.global_step,
      'reached_step': reached_step(world),
      'evaluated_step': records.evaluated_step,
      'held': [[*version, digest] for version, digest in held],
      'islands': machines,
      'rows': records.unwritten_rows(world),
      'logs': log_positions.note(self._workdir),
    }

  def start(
    self,
    world: World,
    contents: Contents,
    records: Records,
    *,
    waits: bool = False,
  ) -> None:
    """Copies the state between two events, and has it written."""
    self._writer.finish()
    self._is_saved = False
    if is_between_states(world):
      return
    began = time.monotonic()
    try:
      groups, document = self._contents(world, contents, records)
      arrays = {name: dict(x) for name, x in groups.items()}
      size = sum(x.nbytes for x in jax.tree.leaves(arrays))
      if size > (free := shutil.disk_usage(self._workdir).free):
        raise OSError(
          f'it needs {logs.bytes_text(size)}, and {logs.bytes_text(free)} are free'
        )
    except OSError as error:
      logs.tell(logs.WARNING, f'a checkpoint is skipped: {error}')
      self._wait(time.monotonic() - began)
      return
    self._due_at = math.inf
    write = functools.partial(self._write, json.dumps(document), began)
    self._writer.start(write, arrays, waits=waits)

  def _write(self, document: str, began: float, groups: Groups) -> None:
    with contextlib.suppress(OSError, ValueError):  # `on_skip` has said why.
      self._folder.save(groups, json.loads(document))
      self._is_saved = True
      mirrors.upload_soon(self._workdir)
    self._wait(time.monotonic() - began)

  def save(self, world: World, contents: Contents, records: Records) -> bool:
    """Like `start`, but waits, and returns whether the checkpoint is on disk."""
    self.start(world, contents, records, waits=True)
    return self._is_saved

  def delete(self) -> None:
    """Removes the checkpoints of a run that has finished."""
    run_dir = RunDir(self._workdir)
    deferred.delete(run_dir.resumable)
    deferred.delete(self._folder.folder)
    with contextlib.suppress(OSError):
      run_dir.checkpoints.rmdir()
