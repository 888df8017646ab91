"""The model state, such as BatchNorm statistics, of a run's exported model.

It is stored with a digest of its parameters, because a run that is resumed may
export a newer model without evaluating it. Its estimate starts from the trained
state of one island, of which the run keeps the newest copy. At the end of a run,
the mean of all islands' states is stored beside that copy.
"""

from collections.abc import Mapping
import contextlib
import io
import pathlib
import zipfile

import jax
import numpy as np

from diloco_jax import algorithm
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.storage import described
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.telemetry import logs

SUPPLIED = (
  'model_state.npz'  # The first state, in `provenance`, for remote islands.
)
_MEAN = 'islands_mean/'  # The prefix of its arrays in `island_state`.


def _entry(state: PyTree, params: PyTree, shapes: PyTree) -> dict[str, PyTree]:
  """Parameters are digested as the loss sees them, in the dtypes of `shapes`."""
  seen = jax.tree.map(lambda x, y: np.asarray(x, y.dtype), params, shapes)
  digest = bytes.fromhex(algorithm.tree_digest(named.named(seen)))
  return {'state': state, 'params_digest': np.frombuffer(digest, np.uint8)}


def save(
  workdir: pathlib.Path, state: PyTree, params: PyTree, shapes: PyTree
) -> None:
  """Stores the state of `params`, if there is any and the run has a model."""
  run_dir = RunDir(workdir)
  if not jax.tree.leaves(state) or not run_dir.model.exists():
    return
  try:
    parameters.save(run_dir.model_state, _entry(state, params, shapes))
  except (OSError, ValueError) as error:
    text = f'the model state was not stored, so load will estimate it: {error}'
    logs.tell(logs.WARNING, text)


def save_reported(workdir: pathlib.Path, state: PyTree) -> None:
  described.save(RunDir(workdir).model_state, state)


def read_reported(workdir: pathlib.Path) -> PyTree:
  """Returns the newest state that a loop has sent, or None. Raises UserError."""
  return _read_described(RunDir(workdir).model_state)


def with_keys(shapes: PyTree) -> PyTree:
  """Random keys are stored as their data, and need an example to be restored."""

  def example(x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct | jax.Array:
    is_key = jax.numpy.issubdtype(x.dtype, jax.dtypes.prng_key)
    return jax.numpy.zeros(x.shape, x.dtype) if is_key else x

  return jax.tree.map(example, shapes)


def on_host(state: PyTree) -> dict[str, np.ndarray]:
  """Returns copies of a replicated state's arrays, sorted by name."""
  return {name: np.array(x) for name, x in sorted(named.named(state).items())}


def save_trained(
  workdir: pathlib.Path, state: PyTree, mean: PyTree = None
) -> None:
  """Stores an island's model state, if the model has any, and the islands' mean."""
  values = on_host(state)
  if not values:
    return
  if mean is not None:
    values |= {_MEAN + name: x for name, x in on_host(mean).items()}
  try:
    described.save(RunDir(workdir).island_state, values)
  except (OSError, ValueError) as error:
    logs.tell(logs.WARNING, f"an island's model state was not stored: {error}")


def trained_values(
  workdir: pathlib.Path, *, is_mean: bool = False
) -> dict[str, np.ndarray]:
  """Returns the arrays of either part of `save_trained`. Raises UserError."""
  values = _read_described(RunDir(workdir).island_state) or {}
  return {
    name.removeprefix(_MEAN): x
    for name, x in values.items()
    if name.startswith(_MEAN) == is_mean
  }


def read_trained(
  workdir: pathlib.Path, shapes: PyTree, *, is_mean: bool = False
) -> PyTree:
  """Returns what `save_trained` has stored, or None."""
  for is_last in (False, True):  # The syncer may be replacing it.
    try:
      values = trained_values(workdir, is_mean=is_mean)
      return named.restored(with_keys(shapes), values) if values else None
    except (UserError, ValueError) as error:
      if is_last:
        text = f"the islands' trained model state cannot be used: {error}"
        logs.tell(logs.WARNING, text)
  return None


def start_with(workdir: pathlib.Path, values: Mapping[str, np.ndarray]) -> None:
  """Makes this the first model state of a new run's islands, on any disk."""
  run_dir = RunDir(workdir)
  described.save(run_dir.island_state, values)
  run_dir.provenance.mkdir(exist_ok=True)
  (run_dir.provenance / SUPPLIED).write_bytes(_packed(values))


def _packed(values: Mapping[str, np.ndarray]) -> bytes:
  # NumPy's format has no bfloat16, so it holds the bytes.
  raw = (np.frombuffer(values[x].tobytes(), np.uint8) for x in sorted(values))
  np.savez(file := io.BytesIO(), *raw)
  return file.getvalue()


def packed_trained(workdir: pathlib.Path) -> bytes:
  """Returns what `save_trained` has stored, as the syncer sends it, or b''."""
  for _ in range(2):  # The syncer may be replacing it.
    with contextlib.suppress(UserError):
      values = trained_values(workdir)
      return _packed(values) if values else b''
  return b''


def read_supplied(folder: pathlib.Path, shapes: PyTree) -> PyTree:
  """Returns the state that the syncer has sent, or None."""
  if not (folder / SUPPLIED).exists():
    return None
  like = with_keys(shapes)
  try:
    with np.load(folder / SUPPLIED, allow_pickle=False) as stored:
      values = {
        name: stored[f'arr_{k}'].view(x.dtype).reshape(x.shape)
        for k, (name, x) in enumerate(sorted(named.specs(like).items()))
      }
    return named.restored(like, values)
  except (OSError, ValueError, KeyError, zipfile.BadZipFile) as error:
    logs.tell(logs.WARNING, f"the syncer's model state cannot be used: {error}")
    return None


def _read_described(path: pathlib.Path) -> PyTree:
  with parameters.reporting_damage(path, 'intact model state'):
    return described.load(path)


def read(
  workdir: pathlib.Path, like: PyTree, params: PyTree, shapes: PyTree
) -> PyTree:
  """Returns the stored state of `params`, or None if there is none.

  Raises:
    UserError: It is damaged, or does not have the shapes of `like`.
  """
  folder = RunDir(workdir).model_state
  wanted = _entry(like, params, shapes)
  expected = "intact model state with the task's names and shapes"
  fix = 'move it away to have the state estimated from training batches'
  with parameters.reporting_damage(folder, expected, fix):
    try:
      found = parameters.load(folder, wanted)
    except FileNotFoundError:
      return None
  is_current = np.array_equal(found['params_digest'], wanted['params_digest'])
  return found['state'] if is_current else None
