"""Parameters on disk, as an Orbax checkpoint that any Orbax user can read."""

from collections.abc import Iterator, Mapping
import contextlib
import json
import pathlib
import shutil
import tempfile
from typing import Any

import jax
import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import folders
from diloco_jax.host.fs import room
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import arrays
from diloco_jax.storage import named

# Present if the tree is stored as a flat dictionary; maps its keys to paths.
PATHS_FILE = 'paths.json'


def _orbax_keys(tree: PyTree) -> list[str]:
  """Returns the key that Orbax gives each leaf: its path, joined by dots."""
  leaves, _ = jax.tree_util.tree_flatten_with_path(tree)
  return [
    jax.tree_util.keystr(x, simple=True, separator='.') for x, _ in leaves
  ]


def _flat_keys(tree: PyTree) -> dict[str, str]:
  """Returns keys that suit any tree, each with the path of its leaf."""
  return {
    arrays.safe_key(position, name): name
    for position, name in enumerate(named.leaves_by_name(tree))
  }


def _describe(folder: arrays.Folder, params: PyTree) -> list[str]:
  """Records the tree, flattened if Orbax would confuse its leaves."""
  keys = _orbax_keys(params)
  is_plain = all(x and x.isprintable() and x[-1] != '/' for x in keys)
  if is_plain and len(set(keys)) == len(keys):
    folder.describe(params)
    if sorted(folder.keys()) == sorted(keys):
      return keys
  paths = _flat_keys(params)
  folder.describe(paths)
  (folder.path / PATHS_FILE).write_text(json.dumps(paths), encoding='utf-8')
  return list(paths)


def save(
  folder: pathlib.Path, params: Any, notes: Mapping[str, str] | None = None
) -> None:
  """Writes parameters, reads them back, and only then replaces the old ones.

  It needs a few chunks of memory, whatever the size of the model.

  Args:
    folder: of the checkpoint, absolute or relative to the working directory.
    params: pytree of arrays.
    notes: Text files, by name, that appear together with the parameters.

  Raises:
    OSError, ValueError: They could not be written or did not read back. The
      previous parameters are unchanged.
  """
  room.retried(folder, lambda: _save(folder.resolve(), params, notes))


def _save(
  folder: pathlib.Path, params: PyTree, notes: Mapping[str, str] | None
) -> None:
  partial = folder.with_name(folder.name + '.partial')
  shutil.rmtree(partial, ignore_errors=True)
  partial.mkdir(parents=True)
  try:
    target = arrays.Folder(partial, packed=True)
    keys = _describe(target, params)
    sources = dict(zip(keys, named.named(params).values(), strict=True))
    target.create(sources)
    digests = target.write(sources)
    written = arrays.Folder(partial, packed=True)  # It shares no cache.
    for key in keys:
      written.open(key, digests[key]).verify()
    for name, text in (notes or {}).items():
      (partial / name).write_text(text, encoding='utf-8')
    folders.sync(partial)
  except Exception:
    shutil.rmtree(partial, ignore_errors=True)
    raise
  folders.replace(partial, folder)


def load(
  folder: pathlib.Path, like: Any = None, *, lazily: bool = False
) -> Any:
  """Read parameters back.

  Args:
    folder: that `save` wrote.
    like: pytree of arrays or ShapeDtypeStructs with the structure and, where
      given, the shardings wanted; None: NumPy-backed arrays as saved.
    lazily: Returns `arrays.Lazy` leaves, which are read one at a time.

  Raises:
    FileNotFoundError: there is no checkpoint.
    ValueError: it is damaged, or has another structure or other shapes.
  """
  found = folders.locate(folder)
  if found is None:
    raise FileNotFoundError(f'no checkpoint at {folder.absolute()}')
  if like is None:
    import orbax.checkpoint as ocp

    with ocp.StandardCheckpointer() as checkpointer:
      return checkpointer.restore(found)
  source = arrays.Folder(found, packed=True)
  is_flat = (found / PATHS_FILE).exists()
  keys = list(_flat_keys(like)) if is_flat else _orbax_keys(like)
  if odd := sorted(set(keys) ^ set(source.keys())):
    raise ValueError(f'{found} holds other parameters: {odd[:4]} differ')
  leaves, structure = jax.tree.flatten(like)
  return structure.unflatten(
    (_lazy if lazily else _read)(source.open(key), x)
    for key, x in zip(keys, leaves, strict=True)
  )


@contextlib.contextmanager
def reporting_damage(
  folder: pathlib.Path, expected: str, fix: str = ''
) -> Iterator[None]:
  """Turns a failure to read arrays from `folder` into a UserError."""
  try:
    yield
  except (OSError, ValueError) as e:
    raise UserError([Problem(str(folder), str(e)[:300], expected, fix)]) from e


def held(folder: pathlib.Path, like: PyTree) -> set[str]:
  """Returns the paths of the leaves of `like` that a checkpoint holds, if any."""
  found = folders.locate(folder)
  if found is None:
    return set()
  paths = named.leaves_by_name(like)
  if (found / PATHS_FILE).exists():
    stored = json.loads((found / PATHS_FILE).read_text(encoding='utf-8'))
    return paths.keys() & stored.values()
  keys = set(arrays.Folder(found, packed=True).keys())
  return {x for x, k in zip(paths, _orbax_keys(like), strict=True) if k in keys}


def _lazy(stored: arrays.StoredArray, like: PyTree) -> arrays.Lazy:
  return arrays.Lazy(like.shape, like.dtype, lambda: _read(stored, like))


def _read(stored: arrays.StoredArray, like: PyTree) -> PyTree:
  (spec,) = named.specs([like]).values()
  if stored.shape != spec.shape:
    raise ValueError(f'{stored.key} is {stored.shape}, expected {spec.shape}')
  if stored.dtype == spec.dtype and named.is_placed(like):
    return stored.place(like.sharding)
  values = stored.read().astype(spec.dtype, copy=False)
  if named.is_placed(like):
    return jax.device_put(values, like.sharding)
  return named.as_leaf(like, values)


def check_location(workdir: pathlib.Path) -> None:
  """Raises UserError if arrays cannot be stored below an existing directory."""
  with tempfile.TemporaryDirectory(prefix='.probe.', dir=workdir) as probe:
    (pathlib.Path(probe) / 'room').write_bytes(b'0')  # A full disk: OSError.
    folder = arrays.Folder(pathlib.Path(probe), packed=True)
    sources: dict[str, arrays.Source] = {'probe': np.ones(1)}
    try:
      folder.create(sources)
      folder.open('probe', folder.write(sources)['probe']).verify()
    except (ValueError, TypeError, NotImplementedError) as e:
      problem = Problem(
        f'--workdir={workdir}',
        f'a directory that cannot hold arrays ({str(e)[:120]})',
        'a directory in which checkpoints can be written and read back',
        'name another one',
      )
      raise UserError([problem]) from e
