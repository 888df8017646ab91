"""Reads the folders that `experiments/one_program.py` wrote in version 0.4.0.

They hold Orbax checkpoints of `(params, DilocoState)`, and are no run directories.
"""

import json

import jax
import numpy as np

from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.migrations import script_folders
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.storage import arrays
from diloco_jax.telemetry import logs


def configuration(run_dir: RunDir) -> RunConfig:
  """Returns the config with which the script began. Raises UserError."""
  path = script_folders.metadata(run_dir)
  try:
    text = json.loads(path.read_bytes())['custom_metadata']['config']
    return serialization.from_stored(json.loads(text))
  except (OSError, ValueError, KeyError, TypeError, AttributeError) as e:
    expected = 'JSON as written by experiments/one_program.py'
    raise UserError([Problem(str(path), '', expected, '')]) from e


def _global_params(folder: arrays.Folder, shapes: PyTree) -> PyTree:
  def read_leaf(path: tuple[object, ...], like: PyTree) -> PyTree:
    name = jax.tree_util.keystr(path, simple=True, separator='.')
    stored = folder.open(f'1.global_params.{name}'.rstrip('.'))
    if stored.shape != like.shape:
      raise ValueError(f'{name} is {stored.shape}, expected {like.shape}')
    return np.asarray(stored.read(), like.dtype)

  return jax.tree.map_with_path(read_leaf, shapes)


def read(run_dir: RunDir, shapes: PyTree) -> PyTree:
  """Returns the newest intact global model. Raises ValueError if there is none."""
  for path in script_folders.checkpoints(run_dir):
    try:
      params = _global_params(
        arrays.Folder(path / 'default', packed=True), shapes
      )
    except ValueError as error:
      logs.tell(logs.WARNING, f'{path} is not used: {error}')
      continue
    if int(path.name) < (steps := configuration(run_dir).steps):
      logs.tell(
        logs.WARNING, f'{path} is from global step {path.name} of {steps}'
      )
    return params
  raise ValueError(f'no checkpoint in {run_dir.root} can be read')
