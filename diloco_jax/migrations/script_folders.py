"""Recognizes the folders that `experiments/one_program.py` wrote in version 0.4.0."""

import pathlib

from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import newest_first


def metadata(run_dir: RunDir) -> pathlib.Path:
  return run_dir.root / 'metadata' / '_ROOT_METADATA'


def checkpoints(run_dir: RunDir) -> list[pathlib.Path]:
  """Returns the checkpoints of that script, newest first."""
  is_script = metadata(run_dir).exists() and not run_dir.config.exists()
  return newest_first(run_dir.root) if is_script else []
