"""Finds the newest parameters of a run that has trained since its last export.

A run exports `model/` only when it ends or is stopped. While it trains, and
after it was killed, its newest parameters are in the syncer's snapshots. This
module only reads, so it is safe beside a run that is in progress.
"""

import contextlib
import itertools
import math
import pathlib
from typing import NamedTuple

import jax
import numpy as np
import numpy.typing as npt

from diloco_jax import algorithm
from diloco_jax.config import serialization
from diloco_jax.island import checkpoints as island_checkpoints
from diloco_jax.migrations import script_checkpoints
from diloco_jax.migrations import script_folders
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import PROGRAM
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.storage.checkpoints import Stored
from diloco_jax.syncer import snapshots
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.jsonl import MalformedLineError
from diloco_jax.telemetry.jsonl import Row

_Values = dict[str, npt.NDArray[np.generic]]
_Specs = dict[str, jax.ShapeDtypeStruct]


class _Progress(NamedTuple):
  """What the event log of one syncer shard says about its parameters."""

  exported: int | None  # The global step of the last export.
  merged: int | None  # That of the last merge, if it came after the export.


def _progress(shard: RunDir) -> _Progress:
  exported = merged = None
  with contextlib.suppress(OSError, MalformedLineError):
    for line in tape.iterate_recent(shard.syncer_tape):
      if line['kind'] == 'exported':
        exported, merged = line['global_step'], None
      elif line['kind'] == 'merge':
        merged = line['global_step']
  return _Progress(exported, merged)


def last_decisions(workdir: pathlib.Path) -> dict[str, Row]:
  """Returns the last line of each kind in a run's event log, if it has one."""
  path = RunDir(workdir).syncer_tape
  return (
    {x['kind']: x for x in tape.iterate_recent(path)} if path.exists() else {}
  )


def has_ended(workdir: pathlib.Path) -> bool:
  """Returns whether the run has exported, and has merged nothing since."""
  exported, merged = _progress(RunDir(workdir))
  return exported is not None and merged is None


def _from_program(
  run_dir: RunDir, progress: _Progress, shapes: PyTree
) -> tuple[PyTree, list[int]] | None:
  """Returns the model in one program's newest checkpoint since its export."""
  like = tensor_list.in_float32(shapes)
  for path in run_dir.newest_checkpoints(PROGRAM):
    try:
      stored = Stored(path)
      if (step := stored.document['step']) <= (progress.exported or 0):
        break
      params = named.restored(like, stored.open('model'))
      return jax.tree.map(
        lambda x, y: np.asarray(x, y.dtype), params, shapes
      ), [step]
    except (OSError, ValueError) as error:
      logs.tell(logs.WARNING, f'{path} is not used: {error}')
  return None


def _from_snapshot(shard: RunDir, like: _Specs) -> tuple[_Values, int] | None:
  """Returns the newest intact snapshot since the export, and its step."""
  for path in shard.newest_checkpoints(SYNCER):
    try:
      stored = Stored(path)
      held = enumerate(snapshots.held_by(stored))
      lines = itertools.takewhile(
        lambda x: x['kind'] != 'exported',
        tape.iterate_backwards(shard.syncer_tape),
      )
      step = tape.step_of(
        lines, {p: (x.merges, digest) for p, (x, digest) in held}
      )
      if step is None:
        continue
      arrays = {k.partition('/')[2]: x for k, x in stored.open('theta').items()}
      shapes = {name: x.shape for name, x in arrays.items()}
      if shapes != {name: x.shape for name, x in like.items()}:
        raise ValueError('it holds other parameters')
      return {name: x.read() for name, x in arrays.items()}, step
    except (OSError, ValueError) as error:  # A running syncer may delete it.
      logs.tell(logs.WARNING, f'{path} is not used: {error}')
  return None


def partition_of(run_dir: RunDir, shapes: PyTree) -> algorithm.Partition:
  """Returns a stored run's fragments. Raises ValueError for another model."""
  sync = serialization.load(run_dir.root).sync
  if sync.fragments > algorithm.fragments_max(shapes, **sync.partitioning):
    raise ValueError(f'{run_dir.root} holds other parameters')
  return algorithm.partition(shapes, sync.fragments, **sync.partitioning)


def shard_specs(
  partition: algorithm.Partition, shard: int = 0, shards: int = 1
) -> _Specs:
  """Returns the shapes of a syncer shard's tensors and slices, by name."""
  return {
    name: spec
    for p in range(shard, len(partition.sizes), shards)
    for name, spec in partition.specs(p).items()
  }


def _recency(path: pathlib.Path) -> tuple[float, ...]:
  """Orders checkpoints by their model, because each island index counts its own."""
  try:
    versions = island_checkpoints.machine_of(Stored(path)).versions
  except (OSError, ValueError):
    return (math.inf,)  # It is tried first, so that its damage is reported.
  return (
    max(versions).incarnation,
    sum(x.merges for x in versions),
    int(path.name),
  )


def _from_island(run_dir: RunDir, shapes: PyTree) -> PyTree:
  """Returns the global parameters in an island's newest intact checkpoint."""
  partition = partition_of(run_dir, shapes)
  wanted = [
    {k: x.shape for k, x in partition.specs(p).items()}
    for p in range(len(partition.sizes))
  ]
  paths = (x for x in run_dir.checkpoints.glob('*/*') if x.name.isdecimal())
  failure: Exception = FileNotFoundError(run_dir.checkpoints)
  for path in sorted(paths, key=_recency, reverse=True):
    try:
      stored = Stored(path)
      anchors = island_checkpoints.anchors_of(stored)
      if [{k: x.shape for k, x in y.items()} for y in anchors] != wanted:
        raise ValueError('it holds other parameters')
      parts = [{k: x.read() for k, x in y.items()} for y in anchors]
      step = island_checkpoints.machine_of(stored).global_step
    except (OSError, ValueError) as error:
      logs.tell(logs.WARNING, f'{path} is not used: {error}')
      failure = error
      continue
    run = serialization.load(run_dir.root)
    if run.counts_epochs:  # Only the syncer knows the length of such a run.
      logs.remark('model', f'{path} is from global step {step}')
    elif step < (steps := run.steps):
      logs.tell(logs.WARNING, f'{path} is from global step {step} of {steps}')
    params = partition.assemble(shapes, parts)
    return jax.tree.map(lambda x, y: np.asarray(x, y.dtype), params, shapes)
  raise failure


def _from_shards(
  run_dir: RunDir, progress: list[_Progress], shapes: PyTree
) -> tuple[PyTree, list[int]] | None:
  """Returns the newest part of every shard as one model, and their steps."""
  sync = serialization.load(run_dir.root).sync
  partition = partition_of(run_dir, shapes)
  parts, steps = [], []
  for shard, own in enumerate(progress):
    like = shard_specs(partition, shard, sync.shards)
    found = _from_snapshot(run_dir.shard(shard), like)
    export = run_dir.shard_model(shard)
    if found is None and own.exported is not None and export.is_dir():
      found = jax.device_get(parameters.load(export, like)), own.exported
    if found is None:
      return None
    parts.append(found[0])
    steps.append(found[1])
  params = partition.assemble(shapes, parts)
  return jax.tree.map(
    lambda x, y: np.asarray(x, y.dtype), params, shapes
  ), steps


def _is_ungathered(run_dir: RunDir) -> bool:
  """Returns whether the launcher ended before it joined its shards' exports."""
  export, gathered = run_dir.shard_model(0), run_dir.gathered
  return export.is_dir() and (
    not gathered.exists() or gathered.stat().st_mtime < export.stat().st_mtime
  )


def read(workdir: pathlib.Path, shapes: PyTree) -> PyTree:
  """Returns the newest saved parameters, and warns unless they are the last.

  Raises:
    FileNotFoundError: The run has saved none.
    OSError, ValueError: They are damaged or have other shapes.
  """
  run_dir = RunDir(workdir)
  if run_dir.joined.exists():
    return _from_island(run_dir, shapes)
  if script_folders.checkpoints(run_dir):
    return script_checkpoints.read(run_dir, shapes)
  progress = [_progress(run_dir)]
  if run_dir.shards.is_dir():
    count = serialization.load(workdir).sync.shards
    progress += [_progress(run_dir.shard(k)) for k in range(1, count)]
  reached = max(
    (x.merged for x in progress if x.merged is not None), default=-1
  )
  found = None
  if run_dir.checkpoints_of(PROGRAM).exists():
    found = _from_program(run_dir, progress[0], shapes)
  elif reached >= 0 or _is_ungathered(run_dir):
    found = _from_shards(run_dir, progress, shapes)
  if found is None:
    params = parameters.load(run_dir.model, shapes)
    source, step = str(run_dir.model), progress[0].exported
  else:
    params, steps = found
    first, last = min(steps), max(steps)
    source = f'the newest checkpoint in {workdir}'
    step = last
    if first != last:
      source += f', whose oldest shard is from step {first},'
  if reached >= 0 and step is not None:
    logs.tell(
      logs.WARNING,
      f'{source} is from step {step}, and is loaded; the run has reached step'
      f' {max(reached, step)}, and exports its model when it ends or is stopped',
    )
  return params
