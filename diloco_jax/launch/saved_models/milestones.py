"""Keeps the global model every `checkpoint.keep_every` steps, and reads it back.

Each syncer shard writes its own fragments, so none needs the whole model. A
milestone counts as kept once every shard has written its part, and it never
changes afterwards.
"""

from collections.abc import Mapping
import pathlib
import threading

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.fs import deferred
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runtime.loop import Worker
from diloco_jax.storage import parameters
from diloco_jax.syncer.store import Store
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape

# Several milestones may wait for the disk if together they are this small.
_WAITING_BYTES = 16 << 20


class Milestones:
  """Decides when one syncer keeps its fragments, and writes them."""

  def __init__(
    self, run: RunConfig, workdir: pathlib.Path, settings: Settings
  ) -> None:
    """Continues from the last merge in the event log of this syncer shard."""
    self._every = run.checkpoint.keep_every
    self._run_dir = RunDir(workdir)
    self._shard = settings.shard
    self._writer = Worker('milestone', _warn)
    size = 4 * sum(settings.sizes)
    self._room = threading.Semaphore(max(1, _WAITING_BYTES // max(1, size)))
    self._passed = 0
    path = self._run_dir.shard(self._shard).syncer_tape
    if self._every and path.exists():
      # A crash may have interrupted a milestone of the last period. For an
      # older one, or one before an export, the model is gone.
      margins = {'merge': run.sync.period + 1, 'exported': 1}
      for line in tape.iterate_recent(path):
        if margin := margins.get(line['kind']):
          self._passed = max(self._passed, line['global_step'] - margin)

  def _folder(self, step: int) -> pathlib.Path:
    return self._run_dir.milestone(step, self._shard)

  def due(self, state: s.SyncerState) -> int:
    """Returns a milestone that has just been reached, once; otherwise 0.

    A milestone at the end of the run is left to `finish`, so that it includes
    the final merges.
    """
    if state.phase != s.OPEN or state.global_step >= state.length:
      return 0
    return self._reach(state.global_step)

  def _reach(self, step: int) -> int:
    latest = step - step % self._every if self._every else 0
    if latest <= self._passed:
      return 0
    self._passed = latest
    folder = self._folder(latest)
    return 0 if folder.name in deferred.names(folder.parent) else latest

  def keep(self, step: int, store: Store) -> None:
    """Takes views of the fragments between two merges; a thread writes them.

    It waits only if earlier milestones are still being written, which bounds
    the memory that they hold.
    """
    if not step or not store.has_values:
      return
    self._room.acquire()
    values = {k: x for piece in store.copies() for k, x in piece.theta.items()}
    self._writer.submit(self._write, step, values)

  def finish(self, state: s.SyncerState, store: Store) -> None:
    """Keeps a milestone that the export has reached, and waits for the disk."""
    self.keep(self._reach(min(state.global_step, state.length)), store)
    written = threading.Event()
    self._writer.submit(written.set)
    written.wait()

  def _write(self, step: int, values: Mapping[str, np.ndarray]) -> None:
    try:
      parameters.save(self._folder(step), values)
    finally:
      self._room.release()

  def close(self) -> None:
    """Waits until everything is written."""
    self._writer.close(cancel=False)


def _warn(error: BaseException) -> None:
  text = f'a milestone could not be written, and training continues: {error}'
  logs.tell(logs.WARNING, text)


def kept(workdir: pathlib.Path) -> list[int]:
  """Returns the steps of a run's complete milestones, in order."""
  run_dir = RunDir(workdir)
  shards = range(serialization.load(workdir).sync.shards)
  return [
    step
    for step in run_dir.milestone_steps()
    if all(run_dir.milestone(step, k).is_dir() for k in shards)
  ]


def read(workdir: pathlib.Path, step: int, shapes: PyTree) -> PyTree:
  """Returns the global parameters at a milestone, on the host.

  Raises:
    UserError: The step was not kept.
    OSError, ValueError: The milestone is damaged or has other shapes.
  """
  steps = kept(workdir)
  if step not in steps:
    expected = f'one of the kept steps: {", ".join(map(str, steps))}'
    fix = ''
    if not steps:
      expected = 'a kept step, but this run has none'
      fix = 'train with checkpoint.keep_every'
    raise UserError([Problem(str(workdir), f'step {step}', expected, fix)])
  sync = serialization.load(workdir).sync
  if sync.fragments > A.fragments_max(shapes, **sync.partitioning):
    raise ValueError(f'{workdir} holds other parameters')
  partition = A.partition(shapes, sync.fragments, **sync.partitioning)
  parts = []
  for shard in range(sync.shards):
    like = {
      name: spec
      for p in range(shard, sync.fragments, sync.shards)
      for name, spec in partition.specs(p).items()
    }
    folder = RunDir(workdir).milestone(step, shard)
    parts.append(jax.device_get(parameters.load(folder, like)))
  return partition.assemble(shapes, parts)
