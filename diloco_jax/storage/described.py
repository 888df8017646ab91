"""Stores arrays with a description, so that a reader need not know their shapes."""

from collections.abc import Mapping
import pathlib

from diloco_jax.host.fs import folders
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import parameters
from diloco_jax.storage import structure

_DESCRIPTION = 'tensors.json'


def save(
  folder: pathlib.Path, tree: PyTree, notes: Mapping[str, str] | None = None
) -> None:
  """Writes a tree of arrays. Raises OSError or ValueError."""
  parameters.save(
    folder, tree, {**(notes or {}), _DESCRIPTION: structure.to_json(tree)}
  )


def load(folder: pathlib.Path, *, lazily: bool = False) -> PyTree:
  """Returns what `save` wrote, or None. Raises OSError or ValueError."""
  found = folders.locate(folder)
  if found is None or not (found / _DESCRIPTION).exists():
    return None
  like, _ = structure.from_json((found / _DESCRIPTION).read_text('utf-8'))
  return parameters.load(found, like, lazily=lazily)
