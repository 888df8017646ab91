"""Lists and reads the states of a run from which a branch can start.

This module only reads, so it is safe beside a run that is in progress.
"""

from collections.abc import Iterator, Mapping
import contextlib
import pathlib
from typing import NamedTuple

import jax
import numpy as np

from diloco_jax import algorithm
from diloco_jax import run_dir as run_dir_lib
from diloco_jax.config import serialization
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.protocol import branch_point
from diloco_jax.protocol.branch_point import Point
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import PROGRAM
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import milestones
from diloco_jax.runs.saved_models import newest
from diloco_jax.runs.saved_models import progress
from diloco_jax.storage import described
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.storage.checkpoints import Stored
from diloco_jax.syncer import snapshots
from diloco_jax.telemetry.event_log import tape

MODEL, MILESTONE, CHECKPOINT = _KINDS = (
  'exported model',
  'milestone',
  'checkpoint',
)
_LISTED_MAX = 200
Named = dict[str, np.ndarray]


class Saved(NamedTuple):
  """One saved state. Of several syncer shards, `path` is the first one's part."""

  step: int
  kind: str
  path: pathlib.Path


class Arrays(NamedTuple):
  """The arrays of a saved state, on the host."""

  params: PyTree
  outer: (
    Named | None
  )  # As `milestones.outer_by_name` returns it, if it is stored.
  model_state: Named | None  # None if the state has no copy of its own.
  other_steps: tuple[
    int, ...
  ] = ()  # Of shards that have saved at another step.


def _checkpoints(run_dir: RunDir) -> Iterator[Saved]:
  """Yields the checkpoints of one syncer shard or program, oldest first."""
  paths = (
    *run_dir.newest_checkpoints(SYNCER),
    *run_dir.newest_checkpoints(PROGRAM),
  )
  for path in reversed(paths):
    with contextlib.suppress(
      OSError, ValueError
    ):  # A running syncer may delete it.
      stored = Stored(path)
      if text := stored.document.get(snapshots.POINT):
        step = branch_point.from_json(text).step
      elif not (step := stored.document.get('step', 0)):
        held = enumerate(snapshots.held_by(stored))
        lines = tape.iterate_backwards(run_dir.syncer_tape)
        step = (
          tape.step_of(lines, {p: (x.merges, y) for p, (x, y) in held}) or 0
        )
      yield Saved(step, CHECKPOINT, path)


def _exported(run_dir: RunDir) -> Iterator[Saved]:
  with contextlib.suppress(OSError, ValueError):
    if point := progress.read(run_dir.model):
      yield Saved(point.step, MODEL, run_dir.model)
    elif run_dir.model.is_dir():
      line = newest.last_decisions(run_dir.root).get('exported', {})
      yield Saved(line.get('global_step', 0), MODEL, run_dir.model)


def listed(workdir: pathlib.Path) -> list[Saved]:
  """Returns a run's states by step. A checkpoint follows a model of its step."""
  run_dir = RunDir(workdir)
  kept = (
    Saved(x, MILESTONE, run_dir.milestone(x, 0))
    for x in milestones.kept(workdir)
  )
  found = (*_exported(run_dir), *kept, *_checkpoints(run_dir))
  return sorted((x for x in found if x.step), key=lambda x: x.step)


def find(workdir: pathlib.Path, step: int | str | None, where: str) -> Saved:
  """Returns the state at a step, or the newest one. Raises UserError."""
  if step in milestones.abandoned(workdir):
    assert step is not None
    path = RunDir(workdir).milestone(step, 0)
    return Saved(run_dir_lib.step_of(step), MILESTONE, path)
  states = listed(workdir)
  if step is None and states:
    step = states[-1].step
  if chosen := [x for x in states if x.step == step]:
    # Only a milestone is sure to outlast the start of the branch.
    return next((x for x in chosen if x.kind == MILESTONE), chosen[-1])
  if not states:
    fix = 'wait for its first checkpoint, or train with checkpoint.keep_every'
    raise UserError([Problem(where, 'a run that has saved nothing', '', fix)])
  parts = [
    f'{kind}: {", ".join(steps[-_LISTED_MAX:])}'
    for kind in _KINDS
    if (steps := [str(x.step) for x in states if x.kind == kind])
  ]
  expected = f'one of the saved steps ({"; ".join(parts)})'
  raise UserError([Problem(where, f'step {step}', expected, '')])


def point_of(saved: Saved) -> Point | None:
  """Returns None if an older version saved the state. Raises OSError, ValueError."""
  if saved.kind != CHECKPOINT:
    deferred.require(saved.path)
    return progress.read(saved.path)
  text = Stored(saved.path).document.get(snapshots.POINT)
  return branch_point.from_json(text) if text else None


def read(
  workdir: pathlib.Path,
  saved: Saved,
  partition: algorithm.Partition,
  shapes: PyTree,
) -> Arrays:
  """Reads a state, given the fragments of its run and the model's float32 shapes.

  Raises:
    OSError, ValueError: It is damaged or holds other parameters.
  """
  run_dir = RunDir(workdir)
  shards = serialization.load(workdir).sync.shards
  if saved.kind == MILESTONE:
    return _read_milestone(run_dir, saved.path.parent.name, shards, shapes)
  if saved.kind == MODEL:
    params = jax.device_get(parameters.load(saved.path, shapes))
    is_current = progress.read(run_dir.outer) == progress.read(saved.path)
    return Arrays(
      params, described.load(run_dir.outer) if is_current else None, None
    )
  if saved.path.parent.name == PROGRAM:
    return _read_program(Stored(saved.path), shapes)
  parts = [saved]
  for shard in range(1, shards):
    if not (own := list(_checkpoints(run_dir.shard(shard)))):
      raise ValueError(f'shard {shard} has no checkpoint')
    parts.append(min(reversed(own), key=lambda x: abs(x.step - saved.step)))
  pieces = {
    shard + k * shards: piece
    for shard, x in enumerate(parts)
    for k, piece in enumerate(snapshots.verified(Stored(x.path)).pieces)
  }
  values = partition.join(x.theta for x in pieces.values())
  return Arrays(
    named.restored(shapes, values),
    milestones.outer_by_name((p, x.outer) for p, x in pieces.items()),
    None,
    tuple(x.step for x in parts if x.step != saved.step),
  )


def _read_milestone(
  run_dir: RunDir, name: str, shards: int, shapes: PyTree
) -> Arrays:
  def load(folder: pathlib.Path) -> Named | None:
    deferred.require(folder)
    values: Named | None = described.load(folder)
    return values

  params = milestones.read(
    run_dir.root, run_dir_lib.parse_step(name) or name, shapes
  )
  parts = [load(run_dir.milestone_outer(name, k)) or {} for k in range(shards)]
  outer = {k: x for part in parts for k, x in part.items()}
  return Arrays(params, outer or None, load(run_dir.milestone_state(name)))


def _below(stored: Mapping[str, PyTree], prefix: str) -> Named:
  return {
    k.removeprefix(prefix): x.read()
    for k, x in stored.items()
    if k.startswith(prefix)
  }


def _read_program(stored: Stored, shapes: PyTree) -> Arrays:
  """The names are those of the fields of `one_program`'s carry."""
  carry = stored.open('state')
  fragments = {
    k.split('/')[2] for k in carry if k.startswith('state/fragments/')
  }
  outer = milestones.outer_by_name(
    (int(p), _below(carry, f'state/fragments/{p}/outer/optimizer/inner/'))
    for p in fragments
  )
  island = np.argmin(carry['state/skipped'].read())
  state = {k: x[island] for k, x in _below(carry, 'model_state/').items()}
  return Arrays(named.restored(shapes, stored.open('model')), outer, state)
