"""Measures the checkpoints of a run on its disk, without reading them."""

import pathlib

from diloco_jax.run_dir import PROGRAM
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir


class CheckpointFiles:
  """The newest checkpoint of everyone who writes to a run directory."""

  def __init__(self, workdir: pathlib.Path) -> None:
    self._run_dir = RunDir(workdir)
    self._sizes: dict[pathlib.Path, int] = {}

  def size(self) -> int:
    """Returns their bytes. Raises OSError."""
    shards = map(RunDir, self._run_dir.shards.glob('[0-9]*'))
    self._sizes = {
      path: self._sizes.get(path)
      or sum(x.stat().st_size for x in path.rglob('*'))
      for run_dir in (self._run_dir, *shards)
      for folder in run_dir.checkpoints.glob('*')
      for path in run_dir.newest_checkpoints(folder.name)[:1]
    }
    return sum(self._sizes.values())

  def saved_at(self) -> float:
    """Returns when the global model was last saved, or the run started if later.

    Raises:
      OSError: A file has just been replaced.
    """
    paths = [
      x
      for who in (SYNCER, PROGRAM)
      for x in self._run_dir.newest_checkpoints(who)[:1]
    ]
    return max(x.stat().st_mtime for x in (*paths, self._run_dir.started))
